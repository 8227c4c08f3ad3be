package roster

import (
	"context"
	"sync"
	"time"
)

const (
	probeInterval = 2 * time.Second
	// A response may wait behind the messages of the watch, and is useful however late it is.
	probeTimeout  = time.Minute
	roundTripsMax = 256
)

// ageProbe measures the age of a view with round trips, because a private stream doesn't show the time in transit.
// Once the view has reached the position of a read, it is no older than that read.
type ageProbe struct {
	stop context.CancelFunc

	mu      sync.Mutex
	pending []roundTrip // The reads whose positions the view hasn't reached yet.
}

type roundTrip struct {
	position  position
	currentAt time.Time
}

// startAgeProbe keeps reading from a node. A failed read causes no failover; it only lets the age grow.
func startAgeProbe(ctx context.Context, n *node, read request, delay time.Duration) *ageProbe {
	ctx, stop := context.WithCancel(ctx)
	p := &ageProbe{stop: stop}
	go func() {
		for sleep(ctx, delay, nil) {
			var result page
			sentAt := now()
			if n.call(ctx, read, probeTimeout, &result) == nil {
				p.add(roundTrip{result.Position, result.Header.currentAt(sentAt)})
			}
			delay = probeInterval - since(sentAt)
		}
	}()
	return p
}

func (p *ageProbe) add(trip roundTrip) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// If the oldest were dropped, a view that lags far behind would never reach any.
	p.pending = append(p.pending[:lesser(len(p.pending), roundTripsMax-1)], trip)
}

// advance returns the time at which the latest position that the view has newly reached was current, or zero.
func (p *ageProbe) advance(view position) time.Time {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := len(p.pending) - 1; i >= 0; i-- {
		if trip := p.pending[i]; view.hasReached(trip.position) {
			p.pending = p.pending[i+1:]
			return trip.currentAt
		}
	}
	return time.Time{}
}
