package roster

import (
	"net"
	"strconv"
	"strings"
)

// Port is a port of an instance. Only Number is required.
type Port struct {
	Name     string `json:"name,omitempty"`
	Number   int    `json:"number"`
	Protocol string `json:"protocol,omitempty"`
	// Address is empty unless it differs from the instance's.
	Address string `json:"address,omitempty"`
}

// Instance is an instance that can receive traffic. Callers share it, and must not change it.
type Instance struct {
	ID       string            `json:"id,omitempty"`
	Address  string            `json:"address"`
	Ports    []Port            `json:"ports,omitempty"`
	Weight   int               `json:"weight"`
	Region   string            `json:"region,omitempty"`
	Zone     string            `json:"zone,omitempty"`
	Version  string            `json:"version,omitempty"`
	Tags     []string          `json:"tags,omitempty"`
	Metadata map[string]string `json:"metadata,omitempty"`
	// Share is the percentage of the calls that a split gives this version, or 0 without a split.
	Share int `json:"share,omitempty"`
	// Incarnation grows with each start of the instance's process.
	Incarnation int64 `json:"incarnation,string,omitempty"`
	// ModRevision is the revision of the last change.
	ModRevision int64 `json:"modRevision,string,omitempty"`
}

// HostPort returns the address of the named port as HOST:PORT, and whether the instance has that port. An empty name
// selects the first port, or only the host if there are no ports.
func (i *Instance) HostPort(portName string) (string, bool) {
	for _, port := range i.Ports {
		if portName == "" || portName == port.Name {
			return net.JoinHostPort(orDefault(port.Address, i.Address), strconv.Itoa(port.Number)), true
		}
	}
	if portName != "" {
		return "", false
	}
	return strings.TrimSuffix(net.JoinHostPort(i.Address, ""), ":"), true
}
