package roster

import (
	"context"
	"errors"
	"net"
	"sort"
	"strconv"
	"strings"
)

func (all *nodes) canDetectAddress() bool {
	for _, n := range all.configured {
		if n.endpoint.scheme != "unix" {
			return true
		}
	}
	return false
}

const anyPort = 9

var listHostAddresses = rpc("Cluster/ListMembers", object{"local": true, "withHostAddresses": true})

// detectAddress returns the address under which other hosts reach this one (docs/use/addresses.md). It waits for a node
// if all are on this host.
func (all *nodes) detectAddress(ctx context.Context, shouldRetry func(error) bool) (string, error) {
	source, err := all.sourceAddress(ctx)
	if err != nil {
		return "", newError(unavailable, "cannot detect this host's address: %w", err)
	}
	address := source.String()
	if !source.IsLoopback() {
		return address, nil
	}
	if known := all.hostAddress.Load(); known != nil && hostHasAddress(*known) {
		return *known, nil
	}
	var result struct {
		envelope
		HostAddresses []string
	}
	if err := all.call(ctx, listHostAddresses, &result, shouldRetry); err != nil && ctx.Err() != nil {
		return "", err
	} else if err != nil {
		// The registration gets a more specific rejection.
		return address, nil
	}
	for _, offered := range result.HostAddresses {
		// The node may be in a container, or behind a tunnel.
		if hostHasAddress(offered) {
			address = offered
			break
		}
	}
	all.hostAddress.Store(&address)
	return address, nil
}

// sourceAddress returns the source address for the first node on another host that has a route, or else loopback.
func (all *nodes) sourceAddress(ctx context.Context) (net.IP, error) {
	all.prefetchNames()
	var loopback net.IP
	lastErr := errors.New("no node has an IP address")
	for _, n := range all.list() {
		if n.endpoint.scheme == "unix" {
			continue
		}
		addresses, err := n.addressesByFamily(ctx)
		for _, address := range addresses {
			var source net.IP
			if source, err = sourceFor(address); err == nil && !source.IsLoopback() {
				return source, nil
			}
			if loopback == nil {
				loopback = source
			}
		}
		if err != nil {
			lastErr = err
		}
	}
	if loopback == nil {
		return nil, lastErr
	}
	return loopback, nil
}

// addressesByFamily puts IPv4 first, because services more often listen on IPv4 only than on IPv6 only.
func (n *node) addressesByFamily(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, patienceMin)
	defer cancel()
	addresses, err := n.addresses(ctx)
	sort.SliceStable(addresses, func(i, j int) bool {
		return !strings.Contains(addresses[i], ":") && strings.Contains(addresses[j], ":")
	})
	return addresses, err
}

// sourceFor connects a UDP socket, which sends no packets, but makes the kernel choose a source address.
func sourceFor(remote string) (net.IP, error) {
	dialer := net.Dialer{Control: preferStableSource}
	probe, err := dialer.Dial("udp", net.JoinHostPort(remote, strconv.Itoa(anyPort)))
	if err != nil {
		return nil, err
	}
	defer probe.Close()
	return probe.LocalAddr().(*net.UDPAddr).IP, nil
}

// hostHasAddress also connects, because binding to any address succeeds with ip_nonlocal_bind.
func hostHasAddress(address string) bool {
	ip := net.ParseIP(address)
	probe, err := net.DialUDP("udp", &net.UDPAddr{IP: ip}, &net.UDPAddr{IP: ip, Port: anyPort})
	if err == nil {
		probe.Close()
	}
	return err == nil
}
