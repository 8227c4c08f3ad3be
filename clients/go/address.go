package roster

import (
	"context"
	"errors"
	"net"
	"sort"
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

// detectAddress returns the local IP address that is used to reach the first routable node.
func (all *nodes) detectAddress(ctx context.Context) (string, error) {
	all.prefetchNames()
	err := errors.New("no node has an IP address")
	for _, n := range all.list() {
		if n.endpoint.scheme == "unix" {
			continue
		}
		var address string
		if address, err = n.sourceAddress(ctx); err == nil {
			return address, nil
		}
	}
	return "", newError(unavailable, "cannot detect this host's address: %w", err)
}

func (n *node) sourceAddress(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, patienceMin)
	defer cancel()
	addresses, err := n.addresses(ctx)
	// Services more often listen on IPv4 only than on IPv6 only.
	sort.SliceStable(addresses, func(i, j int) bool {
		return !strings.Contains(addresses[i], ":") && strings.Contains(addresses[j], ":")
	})
	for _, address := range addresses {
		// Connecting a UDP socket sends no packets, but makes the kernel choose a source address.
		var probe net.Conn
		if probe, err = net.Dial("udp", net.JoinHostPort(address, n.endpoint.port)); err == nil {
			defer probe.Close()
			return probe.LocalAddr().(*net.UDPAddr).IP.String(), nil
		}
	}
	return "", err
}

func hostHasAddress(address string) bool {
	probe, err := net.ListenPacket("udp", net.JoinHostPort(address, "0"))
	if err == nil {
		probe.Close()
	}
	return err == nil
}
