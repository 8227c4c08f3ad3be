package roster

import (
	"context"
	"errors"
	"net"
	"os"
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

// ErrFailed is the error to pass to [Pick.Done] for a 5xx response or UNAVAILABLE.
var ErrFailed = errors.New("the instance has failed the call")

// Done ends the call. Call it once, with the call's error or nil. A failure to connect has the effect of Skip. After
// five timeouts or [ErrFailed] in a row, the instance is skipped for 10 s, and for 10 s more each further time.
func (p Pick) Done(err error) {
	p.end()
	p.report(err)
}

func (p Pick) report(err error) {
	switch {
	case err == nil:
		p.balancer.succeed(p)
	case isConnectFailure(err):
		p.Skip()
	case errors.Is(err, ErrFailed) || errors.Is(err, context.DeadlineExceeded) || os.IsTimeout(err):
		p.balancer.fail(p)
	}
}

// Skip reports that the instance can't be reached. It is skipped for 5 s, or until its record changes.
func (p Pick) Skip() {
	p.balancer.mu.Lock()
	defer p.balancer.mu.Unlock()
	if !p.balancer.failures.IsSkipped(p.Address, time.Now()) {
		p.balancer.skip(p, skipDuration)
	}
}

func (p Pick) end() {
	if p.load != nil {
		p.load.Add(-1)
	}
}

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
	hasFailures    atomic.Bool // Lets a success take no lock.

	mu           sync.Mutex
	targets      []Pick
	byID         map[string]*Instance
	loads        map[string]*atomic.Int32
	skipped      map[string]*time.Timer
	failures     choose.Failures
	addressCount int
}

type candidates struct {
	picks []Pick
	split choose.Split
}

func newBalancer(policy Policy, zone, portName string) *balancer {
	b := &balancer{policy: policy, zone: zone, portName: portName, skipped: map[string]*time.Timer{}}
	b.failures = choose.Failures{}
	// Processes that start together shouldn't all begin with the same instance.
	b.turn.Store(uint64(choose.Below(1 << 30)))
	b.rebuild()
	return b
}

func (b *balancer) pick() (Pick, bool) {
	c := b.candidates.Load()
	if len(c.picks) == 0 {
		return Pick{}, false
	}
	group := c.split.Group()
	i := group.Indexes[0]
	switch {
	case b.policy == Weighted:
		i = group.Index()
	case b.policy == RoundRobin:
		i = group.Indexes[b.turn.Add(1)%uint64(len(group.Indexes))]
	case len(group.Indexes) > 1:
		first, second := choose.Two(len(group.Indexes))
		if i = group.Indexes[first]; c.picks[group.Indexes[second]].load.Load() < c.picks[i].load.Load() {
			i = group.Indexes[second]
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
	pick.end()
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
	loads, isChanged := map[string]*atomic.Int32{}, map[string]bool{}
	for _, instance := range instances {
		address, ok := instance.HostPort(b.portName)
		if !ok {
			continue
		}
		isChanged[address] = isChanged[address] || !b.has(instance)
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
	for address := range b.failures {
		if changed, isListed := isChanged[address]; changed || !isListed {
			delete(b.failures, address)
		}
	}
	b.targets, b.byID, b.loads, b.addressCount = targets, byID, loads, len(isChanged)
	b.rebuild()
}

// has reports whether the balancer has this version of an instance.
func (b *balancer) has(instance *Instance) bool {
	known := b.byID[instance.ID]
	return known != nil && known.ModRevision == instance.ModRevision
}

func (b *balancer) fail(p Pick) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.has(p.Instance) {
		b.hasFailures.Store(true)
		if duration := b.failures.Fail(p.Address, b.addressCount, time.Now()); duration > 0 {
			b.skip(p, duration)
		}
	}
}

func (b *balancer) succeed(p Pick) {
	if b.hasFailures.Load() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.failures.Succeed(p.Address, time.Now())
		b.hasFailures.Store(len(b.failures) > 0)
	}
}

// skip needs the mutex.
func (b *balancer) skip(p Pick, duration time.Duration) {
	// The instance may have been restarted since it was picked.
	if !b.has(p.Instance) {
		return
	}
	if timer := b.skipped[p.Address]; timer != nil {
		timer.Reset(duration)
		return
	}
	b.skipped[p.Address] = time.AfterFunc(duration, func() { b.restore(p.Address) })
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
	described := make([]choose.Candidate, len(picks))
	for i, p := range picks {
		it := p.Instance
		isPreferred := b.zone != "" && it.Zone == b.zone && b.skipped[p.Address] == nil
		described[i] = choose.Candidate{Version: it.Version, Share: it.Share, Weight: it.Weight, IsPreferred: isPreferred}
	}
	b.candidates.Store(&candidates{picks, choose.NewSplit(described)})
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
