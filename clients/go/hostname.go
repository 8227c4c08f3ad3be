package roster

import (
	"context"
	"net"
	"sync"
	"time"
)

const (
	// A lookup that has run for this long is no longer awaited if the name has known addresses.
	lookupPatience = 50 * time.Millisecond
	// The result of a lookup is used for this long without starting another.
	lookupLifetime = 250 * time.Millisecond
)

// hostName resolves the name of a node, and remembers its addresses for times when DNS is slow or down.
type hostName struct {
	host string

	mu     sync.Mutex
	lookup chan struct{} // Closed when the lookup in flight ends.
	latest resolution
}

type resolution struct {
	addresses  []string // The result of the last lookup that succeeded.
	err        error
	startedAt  time.Time
	finishedAt time.Time
	connected  string // The address that last accepted a connection.
}

func (r resolution) hasAnsweredSince(t time.Time) bool { return r.err == nil && r.finishedAt.After(t) }

func (h *hostName) state() resolution {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.latest
}

func (h *hostName) setConnected(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.latest.connected = address
}

// refresh starts a lookup, unless one is in flight or has just finished. It returns the one in flight, or nil.
func (h *hostName) refresh() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.lookup == nil && since(h.latest.finishedAt) >= lookupLifetime {
		h.lookup, h.latest.startedAt = make(chan struct{}), now()
		go h.lookUp()
	}
	return h.lookup
}

// lookUp has no deadline of its own, so that a later attempt can use a slow answer.
func (h *hostName) lookUp() {
	addresses, err := net.LookupHost(h.host)
	h.mu.Lock()
	defer h.mu.Unlock()
	if err == nil {
		h.latest.addresses = addresses
	}
	h.latest.err, h.latest.finishedAt = err, now()
	close(h.lookup)
	h.lookup = nil
}

// resolve returns the addresses to try, in order. It only waits for a slow lookup if it knows none.
func (h *hostName) resolve(ctx context.Context) ([]string, error) {
	lookup := h.refresh()
	if known := h.state(); lookup != nil && known.addresses != nil {
		sleep(ctx, lookupPatience-since(known.startedAt), lookup)
	} else if lookup != nil {
		select {
		case <-lookup:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	known := h.state()
	if known.addresses == nil {
		return nil, known.err
	}
	addresses := append([]string(nil), known.addresses...)
	// A current answer is final, because the previous address may have been given to another host.
	if !known.hasAnsweredSince(known.startedAt) && known.connected != "" && !contains(addresses, known.connected) {
		addresses = append(addresses, known.connected)
	}
	return addresses, nil
}
