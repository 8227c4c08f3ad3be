package rostergrpc

import (
	"fmt"

	"roster.invalid/roster"
	"roster.invalid/roster/internal/choose"
)

type serverListKey struct{}

// serverList is what the resolver tells the balancer. It isn't part of the addresses, so that a new weight causes no
// new connection.
type serverList struct {
	servers    map[string]server // By HOST:PORT.
	errIfEmpty error
}

// server combines the instances at one address.
type server struct {
	choose.Candidate
	incarnation int64
}

func newServerList(service string, instances []*roster.Instance, options roster.DiscoverOptions) *serverList {
	list := &serverList{map[string]server{}, fmt.Errorf("service %q has %w", service, roster.ErrNoInstance)}
	if options.PortName != "" {
		list.errIfEmpty = fmt.Errorf("%w with a port named %q", list.errIfEmpty, options.PortName)
	}
	for _, instance := range instances {
		address, ok := instance.HostPort("grpc")
		if !ok || options.PortName != "" {
			address, ok = instance.HostPort(options.PortName)
		}
		if !ok || len(instance.Ports) == 0 {
			continue
		}
		combined := list.servers[address]
		combined.Weight += instance.Weight
		combined.Version, combined.Share = instance.Version, instance.Share
		combined.IsPreferred = options.Zone == "" || options.Zone == instance.Zone
		if instance.Incarnation > combined.incarnation {
			combined.incarnation = instance.Incarnation
		}
		list.servers[address] = combined
	}
	return list
}
