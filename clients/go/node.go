package roster

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

const (
	messageMaxBytes    = 64 << 20
	errorMaxBytes      = 1 << 20
	idleConnectionsMax = 16
	idleTimeout        = 90 * time.Second
)

var acceptEvents = http.Header{"Accept": {"text/event-stream"}}

// node calls one node over HTTP/1.1. Each call has a connection to itself, which a timeout closes.
type node struct {
	all       *nodes
	endpoint  endpoint
	name      *hostName // Nil unless the endpoint has a host name.
	clusterID string    // Set for a learned member, whose address may later belong to an unrelated cluster.
	transport *http.Transport
	shared    *multiplexer

	failedAt           atomic.Pointer[time.Time]
	needsAddressAsHost atomic.Bool
}

func newNode(all *nodes, at endpoint, clusterID string) *node {
	n := &node{all: all, endpoint: at, clusterID: clusterID}
	if at.scheme != "unix" && net.ParseIP(at.host) == nil {
		n.name = &hostName{host: at.host}
	}
	n.transport = &http.Transport{
		DialContext:         n.dial,
		DialTLSContext:      n.dial,
		MaxIdleConnsPerHost: idleConnectionsMax,
		IdleConnTimeout:     idleTimeout,
	}
	n.shared = newMultiplexer(n)
	return n
}

// call makes one attempt of a unary call.
func (n *node) call(ctx context.Context, req request, timeout time.Duration, result response) error {
	attempt, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	body, err := n.open(attempt, req)
	if err == nil {
		defer body.Close()
		var data []byte
		if data, err = io.ReadAll(io.LimitReader(body, messageMaxBytes)); err == nil {
			err = n.decode(data, result)
		}
	}
	return n.explain(ctx, attempt, timeout, err)
}

type observedReader struct {
	io.Reader
	onRead func()
}

func (r observedReader) Read(buffer []byte) (int, error) {
	r.onRead()
	return r.Reader.Read(buffer)
}

// readEvents returns the error that ends a stream. If only one of its watches ends, it calls onCanceled.
func (n *node) readEvents(body io.Reader, receive func(*event) error, onCanceled func(data []byte, err error)) error {
	token := n.all.credentials.token(tokenReloadInterval)
	lines := bufio.NewScanner(body)
	lines.Buffer(nil, messageMaxBytes)
	name := ""
	for lines.Scan() && lines.Err() == nil {
		field, value, _ := bytes.Cut(lines.Bytes(), []byte(": "))
		switch string(field) {
		case "":
			name = ""
		case "event":
			name = string(value)
		case "data":
			if name == "failed" {
				return n.parseError(http.StatusServiceUnavailable, value, token)
			}
			if name == "canceled" {
				onCanceled(value, n.parseError(http.StatusServiceUnavailable, value, token))
				continue
			}
			var message event
			if err := n.decode(value, &message); err != nil {
				return err
			}
			if err := receive(&message); err != nil {
				return err
			}
		}
	}
	if err := lines.Err(); err != nil {
		return err
	}
	return newError(unavailable, "%s closed the watch", n.endpoint)
}

func (n *node) decode(data []byte, result response) error {
	if err := json.Unmarshal(data, result); err != nil {
		return newError(unavailable, "invalid response from %s: %w", n.endpoint, err)
	}
	// Another server's JSON must not pass for an empty list.
	if result.common().Header.ClusterID == "" {
		return newError(unavailable, "invalid response from %s: it names no cluster", n.endpoint)
	}
	n.all.known.onResponse(result.common())
	return nil
}

// open returns the body of a successful response.
func (n *node) open(ctx context.Context, req request) (io.ReadCloser, error) {
	token, byAddress := n.all.credentials.token(tokenReloadInterval), n.needsAddressAsHost.Load()
	body, err := n.send(ctx, req, token, byAddress)
	// Without a token, a node wants an IP address in place of a name that it doesn't know, because of browsers. The
	// name comes first, since a proxy may need it.
	if Reason(err) == "NOT_ALLOWED" && token == "" && n.name != nil && !byAddress {
		if body, err = n.send(ctx, req, token, true); err == nil {
			n.needsAddressAsHost.Store(true)
		}
	}
	return body, err
}

func (n *node) send(ctx context.Context, req request, token string, byAddress bool) (io.ReadCloser, error) {
	message, err := n.newRequest(ctx, req, token, byAddress)
	if err != nil {
		return nil, err
	}
	response, err := n.transport.RoundTrip(message)
	if err != nil {
		return nil, err
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	defer response.Body.Close()
	data, err := io.ReadAll(io.LimitReader(response.Body, errorMaxBytes))
	if err != nil {
		return nil, err
	}
	return nil, n.parseError(response.StatusCode, data, token)
}

func (n *node) newRequest(ctx context.Context, req request, token string, byAddress bool) (*http.Request, error) {
	var body bytes.Buffer
	if req.body != nil {
		if err := json.NewEncoder(&body).Encode(req.body); err != nil {
			return nil, err
		}
	}
	message, err := http.NewRequestWithContext(ctx, req.method, n.endpoint.url()+req.path, &body)
	if err != nil {
		return nil, err
	}
	// An empty key isn't sent, but lets net/http repeat a request if the node has closed an idle connection.
	message.Header = http.Header{"Content-Type": {"application/json"}, "Idempotency-Key": nil}
	for name, values := range req.header {
		message.Header[name] = values
	}
	if byAddress {
		message.Host = net.JoinHostPort(n.name.state().connected, n.endpoint.port)
	}
	if token != "" {
		message.Header.Set("Authorization", "Bearer "+token)
	}
	return message, nil
}

// parseError converts an error response, in the form of the REST routes or of the Connect protocol.
func (n *node) parseError(status int, data []byte, sentToken string) error {
	failedAt := now()
	n.failedAt.Store(&failedAt)
	var body struct {
		Code, Reason, Message string
		Details               struct {
			Metadata struct{ Incarnation json.Number }
		}
	}
	// Connect's details have another type, and a proxy may send anything. Such fields stay empty.
	_ = json.Unmarshal(data, &body)
	if body.Reason == "" {
		err := newError(unavailable, "%s returned status %d: %.200q", n.endpoint, status, bytes.TrimSpace(data))
		if contains([]int{http.StatusUnauthorized, http.StatusForbidden, http.StatusNotImplemented}, status) {
			err.kind = rejected
		}
		return err
	}
	err := newError(rejected, "%s: %s", body.Reason, body.Message)
	err.reason = body.Reason
	err.incarnation, _ = body.Details.Metadata.Incarnation.Int64()
	hasNewToken := isAboutToken(err) && n.all.credentials.token(0) != sentToken
	if contains(temporaryCodes, strings.ToUpper(body.Code)) || body.Reason == "FORMAT_NOT_ACTIVE" || hasNewToken {
		err.kind = unavailable
	}
	return err
}

var temporaryCodes = []string{"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL"}

func isAboutToken(err error) bool {
	return Reason(err) == "TOKEN_INVALID" || Reason(err) == "NOT_ALLOWED"
}

// explain converts an error of net/http.
func (n *node) explain(ctx, attempt context.Context, timeout time.Duration, err error) error {
	if _, isConverted := err.(*callError); err == nil || isConverted {
		return err
	}
	if ctx.Err() == nil && attempt.Err() != nil {
		return n.giveUp(timeout)
	}
	return newError(unreachable, "connection to %s failed: %w", n.endpoint, err)
}

// giveUp returns the error for a node that has been silent for too long.
func (n *node) giveUp(timeout time.Duration) error {
	// The idle connections may be dead too, and TCP would take minutes to notice.
	n.transport.CloseIdleConnections()
	return newError(slow, "no response from %s within %s", n.endpoint, timeout)
}
