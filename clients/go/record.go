package roster

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Status says whether an instance can receive traffic. Case doesn't matter.
type Status string

// Only an instance that is StatusUp receives traffic.
const (
	StatusStarting Status = "STARTING"
	StatusUp       Status = "UP"
	StatusDraining Status = "DRAINING"
	StatusDown     Status = "DOWN"
)

const (
	defaultWeight   = 100
	namePunctuation = "._-"
	idPunctuation   = ":._-"
	nameMaxBytes    = 253
	keyMaxBytes     = 64
	valueMaxBytes   = 4096
	labelsMax       = 64
	portsMax        = 16
)

// RegisterOptions describes an instance. All fields are optional.
type RegisterOptions struct {
	// Port is short for Ports with one unnamed port.
	Port  int
	Ports []Port
	// Address is the host name or IP address that others connect to. If it is empty, 0.0.0.0 or ::, it is
	// this host's address, which is detected again if the host loses it.
	Address string
	// ID identifies the instance within its service. The default is ADDRESS:PORT.
	ID string
	// TTL is the time after which a crashed instance is removed: 1 s to 24 h. The default is 15 s.
	TTL time.Duration
	// Status is StatusUp by default.
	Status Status
	// Weight is the relative share of traffic, as in roster.Ptr(50): 0 to 65535. The default is 100.
	Weight                *int
	Region, Zone, Version string
	Tags                  []string
	Metadata              map[string]string
	// NoWait makes Register return at once, so that a server can start while the cluster is unavailable.
	NoWait bool
}

// Update changes a registered instance. Fields with their zero value stay as they are.
type Update struct {
	Status  Status
	Weight  *int
	Version *string
	// Tags and Metadata replace those that the program has set, unless they are nil. An operator's stay.
	Tags     []string
	Metadata map[string]string
}

// Ptr returns a pointer to a value, for optional fields.
func Ptr[T any](value T) *T { return &value }

// record is an instance as the API has it: its id is in the key.
type record struct {
	Key instanceKey `json:"key"`
	Instance
	Status  Status `json:"status"`
	LeaseID string `json:"leaseId,omitempty"`
}

// newRecord leaves the address and the id empty unless the options set them.
func newRecord(namespace, service string, options RegisterOptions) (record, error) {
	r := record{Key: instanceKey{namespace, service, options.ID}, Status: StatusUp}
	r.Weight, r.Region, r.Zone, r.Incarnation = defaultWeight, options.Region, options.Zone, time.Now().UnixNano()
	r.Ports = append(r.Ports, options.Ports...)
	var check checker
	if options.Port != 0 {
		if len(r.Ports) > 0 {
			return r, errors.New("set either Port or Ports, not both")
		}
		r.Ports = []Port{{Number: options.Port}}
	}
	check.add(checkName("service", service, namePunctuation))
	if options.ID != "" {
		check.add(checkName("id", options.ID, idPunctuation))
	}
	// A server listens on 0.0.0.0 or ::, but other hosts need its detected address.
	if !parseIP(options.Address).IsUnspecified() {
		r.Address = check.address(options.Address)
	}
	check.text("region", r.Region, 0, nameMaxBytes)
	check.text("zone", r.Zone, 0, nameMaxBytes)
	check.number("number of ports", len(r.Ports), 0, portsMax)
	for _, port := range r.Ports {
		check.number("port", port.Number, 1, 65535)
		check.text("port name", port.Name, 0, keyMaxBytes)
		check.text("protocol", port.Protocol, 0, keyMaxBytes)
		check.address(port.Address)
	}
	update, err := Update{options.Status, options.Weight, &options.Version, options.Tags, options.Metadata}.checked()
	check.add(err)
	return r.with(update), check.err
}

func (r record) instance() *Instance {
	instance := r.Instance
	instance.ID = r.Key.ID
	return &instance
}

// defaultID is stable across restarts, so that a restarted process replaces its own record.
func (r record) defaultID() string {
	id := r.Address
	if len(r.Ports) > 0 {
		id = fmt.Sprintf("%s:%d", id, r.Ports[0].Number)
	}
	if checkName("id", id, idPunctuation) != nil {
		// Some addresses, such as ::1, don't form a valid id.
		return fmt.Sprintf("%.8x", sha256.Sum256([]byte(id)))
	}
	return id
}

func (r record) with(u Update) record {
	r.Status = orDefault(u.Status, r.Status)
	if u.Weight != nil {
		r.Weight = *u.Weight
	}
	if u.Version != nil {
		r.Version = *u.Version
	}
	if u.Tags != nil {
		r.Tags = u.Tags
	}
	if u.Metadata != nil {
		r.Metadata = u.Metadata
	}
	return r
}

// write returns the fields that a request needs to change this record, and no successor's.
func (r record) write() object {
	return object{"key": r.Key, "incarnation": fmt.Sprint(r.Incarnation), "requestId": newRequestID()}
}

func (r record) updateRequest(u Update) request {
	body := r.write()
	if u.Status != "" {
		body["status"] = u.Status
	}
	if u.Weight != nil {
		body["weight"] = u.Weight
	}
	if u.Version != nil {
		body["version"] = u.Version
	}
	// A node removes before it adds.
	if u.Tags != nil {
		body["removeTags"], body["addTags"] = append([]string{}, r.Tags...), u.Tags
	}
	if u.Metadata != nil {
		body["removeMetadata"], body["setMetadata"] = sortedKeys(r.Metadata), u.Metadata
	}
	return rpc("Registry/Update", body)
}

// checked validates an update, and returns a copy that shares no memory with the caller's.
func (u Update) checked() (Update, error) {
	var check checker
	u.Status = Status(strings.ToUpper(string(u.Status)))
	if !contains([]Status{"", StatusStarting, StatusUp, StatusDraining, StatusDown}, u.Status) {
		return u, fmt.Errorf("invalid status %q: expected STARTING, UP, DRAINING or DOWN", u.Status)
	}
	if u.Weight != nil {
		u.Weight = Ptr(*u.Weight)
		check.number("weight", *u.Weight, 0, 65535)
	}
	if u.Version != nil {
		u.Version = Ptr(*u.Version)
		check.text("version", *u.Version, 0, nameMaxBytes)
	}
	check.labels(u.Tags, u.Metadata)
	u.Tags, u.Metadata = cloneSlice(u.Tags), cloneMap(u.Metadata)
	return u, check.err
}
