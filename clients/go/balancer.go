package roster

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"roster.invalid/roster/internal/choose"
)

// Policy decides which instance gets a call.
type Policy string

const (
	// Weighted chooses at random, in proportion to the weights. It is the default.
	Weighted Policy = "weighted"
	// RoundRobin takes the instances in turn.
	RoundRobin Policy = "round_robin"
	// LeastLoad chooses two instances at random, and takes the one with fewer calls in flight from this discovery.
	LeastLoad Policy = "least_load"
)

const skipDuration = 5 * time.Second

// Pick is the instance chosen for one call.
type Pick struct {
	// Address is HOST:PORT.
	Address  string
	Instance *Instance

	balancer *balancer
	load     *atomic.Int32 // The calls in flight to the address. Only LeastLoad counts them.
}

// String returns the address.
func (p Pick) String() string { return p.Address }

// Done ends the call. Call it once, with the call's error or nil. A failure to connect has the effect of Skip.
func (p Pick) Done(err error) {
	if p.load != nil {
		p.load.Add(-1)
	}
	if err != nil && isConnectFailure(err) {
		p.Skip()
	}
}

// Skip reports that the instance can't be reached. It is skipped for 5 s, or until its record changes.
func (p Pick) Skip() { p.balancer.skip(p) }

func (p Pick) begin() Pick {
	if p.load != nil {
		p.load.Add(1)
	}
	return p
}

func isConnectFailure(err error) bool {
	var operation *net.OpError
	return errors.As(err, &operation) && operation.Op == "dial" && !errors.Is(err, context.Canceled)
}

// balancer computes the candidates whenever the instances or the skipped addresses change, so that a pick takes no
// lock. Failures and calls are counted by address, because the workers of one server may have separate records.
type balancer struct {
	policy         Policy
	zone, portName string
	turn           atomic.Uint64
	candidates     atomic.Pointer[candidates]

	mu      sync.Mutex
	targets []Pick
	byID    map[string]*Instance
	loads   map[string]*atomic.Int32
	skipped map[string]*time.Timer
}

type candidates struct {
	picks   []Pick
	weights choose.Table
}

func newBalancer(policy Policy, zone, portName string) *balancer {
	b := &balancer{policy: policy, zone: zone, portName: portName, skipped: map[string]*time.Timer{}}
	// Processes that start together shouldn't all begin with the same instance.
	b.turn.Store(uint64(choose.Below(1 << 30)))
	b.rebuild()
	return b
}

func (b *balancer) pick() (Pick, bool) {
	c := b.candidates.Load()
	var i int
	switch {
	case len(c.picks) == 0:
		return Pick{}, false
	case b.policy == Weighted:
		i = c.weights.Index()
	case b.policy == RoundRobin:
		i = int(b.turn.Add(1) % uint64(len(c.picks)))
	case len(c.picks) > 1:
		var other int
		if i, other = choose.Two(len(c.picks)); c.picks[other].load.Load() < c.picks[i].load.Load() {
			i = other
		}
	}
	return c.picks[i].begin(), true
}

// pickOther picks an address for a retry, even a skipped one.
func (b *balancer) pickOther(tried []string) (Pick, bool) {
	pick, ok := b.pick()
	if !ok || !contains(tried, pick.Address) {
		return pick, ok
	}
	pick.Done(nil)
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, target := range b.targets {
		if !contains(tried, target.Address) {
			return target.begin(), true
		}
	}
	return Pick{}, false
}

func (b *balancer) setInstances(instances []*Instance) {
	b.mu.Lock()
	defer b.mu.Unlock()
	targets := make([]Pick, 0, len(instances))
	byID := make(map[string]*Instance, len(instances))
	loads := map[string]*atomic.Int32{}
	for _, instance := range instances {
		address, ok := instance.HostPort(b.portName)
		if !ok {
			continue
		}
		if timer := b.skipped[address]; timer != nil && !b.has(instance) {
			timer.Stop()
			delete(b.skipped, address)
		}
		if b.policy == LeastLoad && loads[address] == nil {
			loads[address] = orDefault(b.loads[address], new(atomic.Int32))
		}
		byID[instance.ID] = instance
		targets = append(targets, Pick{address, instance, b, loads[address]})
	}
	b.targets, b.byID, b.loads = targets, byID, loads
	b.rebuild()
}

// has reports whether the balancer has this version of an instance.
func (b *balancer) has(instance *Instance) bool {
	known := b.byID[instance.ID]
	return known != nil && known.ModRevision == instance.ModRevision
}

func (b *balancer) skip(p Pick) {
	b.mu.Lock()
	defer b.mu.Unlock()
	// The instance may have been restarted since it was picked.
	if !b.has(p.Instance) {
		return
	}
	if timer := b.skipped[p.Address]; timer != nil {
		timer.Reset(skipDuration)
		return
	}
	b.skipped[p.Address] = time.AfterFunc(skipDuration, func() { b.restore(p.Address) })
	b.rebuild()
}

func (b *balancer) restore(address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.skipped, address)
	b.rebuild()
}

func (b *balancer) rebuild() {
	picks := prefer(b.targets, func(p Pick) bool { return b.skipped[p.Address] == nil })
	if b.zone != "" {
		picks = prefer(picks, func(p Pick) bool { return p.Instance.Zone == b.zone && b.skipped[p.Address] == nil })
	}
	weights := make([]int, len(picks))
	for i, p := range picks {
		weights[i] = p.Instance.Weight
	}
	b.candidates.Store(&candidates{picks, choose.NewTable(weights)})
}

// prefer returns the picks that meet a condition, or all if none does.
func prefer(picks []Pick, condition func(Pick) bool) []Pick {
	preferred := make([]Pick, 0, len(picks))
	for _, p := range picks {
		if condition(p) {
			preferred = append(preferred, p)
		}
	}
	if len(preferred) == 0 {
		return picks
	}
	return preferred
}
