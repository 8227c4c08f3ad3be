package roster

// This file has the parts of the JSON API that several calls share.

import (
	"bytes"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"time"
)

type object = map[string]any

// request is an HTTP request that any node can serve, and that is safe to repeat.
type request struct {
	method, path string
	header       http.Header
	body         any
	onSend       func() // If set, it runs just before the request is written to a connection.
}

// rpc returns the request for a unary method, such as "Registry/List".
func rpc(name string, body object) request {
	return request{method: http.MethodPost, path: "/roster.v1." + name, body: body}
}

func newRequestID() string {
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		panic("roster: cannot generate a request id: " + err.Error())
	}
	return hex.EncodeToString(id[:])
}

// response is a pointer to a struct that embeds envelope.
type response interface{ common() *envelope }

type envelope struct {
	Header     header
	Datacenter string
}

func (e *envelope) common() *envelope { return e }

type header struct {
	ClusterID string
	Revision  int64 `json:",string"`
	Stale     bool
	Age       string
}

// age returns the age of a response when the node sent it.
func (h header) age() (age time.Duration, known bool) {
	if !h.Stale {
		return 0, true
	}
	age, err := time.ParseDuration(h.Age)
	return age, err == nil
}

// currentAt returns a time at which the response to a read was current, or zero if there is no bound.
func (h header) currentAt(sentAt time.Time) time.Time {
	if age, known := h.age(); known {
		return sentAt.Add(-age)
	}
	return time.Time{}
}

type position struct {
	ClusterID string
	Revision  int64 `json:",string"`
}

func (p position) hasReached(other position) bool {
	return p.ClusterID == other.ClusterID && p.Revision >= other.Revision
}

// integer is a 64-bit integer, which JSON may have as a number or as a string.
type integer int64

func (i *integer) UnmarshalJSON(data []byte) error {
	return json.Unmarshal(bytes.Trim(data, `"`), (*int64)(i))
}

type instanceKey struct {
	Namespace string `json:"namespace"`
	Service   string `json:"service"`
	ID        string `json:"id"`
}
