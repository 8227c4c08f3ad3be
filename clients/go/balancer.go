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

// balancer updates the candidates whenever an instance or a skipped address changes, so that a pick takes no lock.
// Failures and calls are counted by address, because the workers of one server may have separate records.
type balancer struct {
	policy         Policy
	zone, portName string
	turn           atomic.Uint64
	candidates     atomic.Pointer[choose.Split[Pick]]
	hasFailures    atomic.Bool // Lets a success take no lock.

	mu           sync.Mutex
	targets      map[string]Pick         // By id.
	destinations map[string]*destination // By address.
	pool         *choose.Pool[string, Pick]
	skipped      map[string]*time.Timer
	failures     choose.Failures
}

// destination holds what the instances at one address share.
type destination struct {
	ids  map[string]struct{}
	load atomic.Int32
}

func newBalancer(policy Policy, zone, portName string) *balancer {
	b := &balancer{
		policy:       policy,
		zone:         zone,
		portName:     portName,
		targets:      map[string]Pick{},
		destinations: map[string]*destination{},
		pool:         choose.NewPool[string, Pick](),
		skipped:      map[string]*time.Timer{},
		failures:     choose.Failures{},
	}
	// Processes that start together shouldn't all begin with the same instance.
	b.turn.Store(uint64(choose.Below(1 << 30)))
	return b
}

func (b *balancer) pick() (Pick, bool) {
	split := b.candidates.Load()
	if split == nil {
		return Pick{}, false
	}
	group := split.Group()
	var chosen *Pick
	switch {
	case b.policy == Weighted:
		chosen = group.Draw()
	case b.policy == RoundRobin:
		chosen = group.At(int(b.turn.Add(1) % uint64(group.Len())))
	case group.Len() == 1:
		chosen = group.At(0)
	default:
		first, second := choose.Two(group.Len())
		chosen = group.At(first)
		if other := group.At(second); other.load.Load() < chosen.load.Load() {
			chosen = other
		}
	}
	return chosen.begin(), true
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
	var first Pick
	for id, target := range b.targets {
		if (first.Instance == nil || id < first.Instance.ID) && !contains(tried, target.Address) {
			first = target
		}
	}
	return first.begin(), first.Instance != nil
}

// apply changes some instances. Picks see all of the changes or none.
func (b *balancer) apply(step changes) {
	b.mu.Lock()
	defer b.mu.Unlock()
	var vacated []string
	for _, id := range sortedKeys(step) {
		if previous, ok := b.targets[id]; ok {
			delete(b.destinations[previous.Address].ids, id)
			vacated = append(vacated, previous.Address)
		}
		if step[id] == nil || !b.put(step[id]) {
			delete(b.targets, id)
			b.pool.Remove(id)
		}
	}
	// This comes last, so that an address keeps its calls in flight if it passes from one id to another.
	for _, address := range vacated {
		if d := b.destinations[address]; d != nil && len(d.ids) == 0 {
			delete(b.destinations, address)
			delete(b.failures, address)
		}
	}
	b.publish()
}

// put adds or replaces an instance, unless it lacks the port.
func (b *balancer) put(instance *Instance) bool {
	address, ok := instance.HostPort(b.portName)
	if !ok {
		return false
	}
	if !b.has(instance) {
		delete(b.failures, address)
		b.restore(address)
	}
	d := b.destinations[address]
	if d == nil {
		d = &destination{ids: map[string]struct{}{}}
		b.destinations[address] = d
	}
	d.ids[instance.ID] = struct{}{}
	target := Pick{Address: address, Instance: instance, balancer: b}
	if b.policy == LeastLoad {
		target.load = &d.load
	}
	b.targets[instance.ID] = target
	b.classify(target)
	return true
}

// has reports whether the balancer has this version of an instance.
func (b *balancer) has(instance *Instance) bool {
	known := b.targets[instance.ID].Instance
	return known != nil && known.ModRevision == instance.ModRevision
}

func (b *balancer) fail(p Pick) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.has(p.Instance) {
		b.hasFailures.Store(true)
		if duration := b.failures.Fail(p.Address, len(b.destinations), time.Now()); duration > 0 {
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
	b.skipped[p.Address] = time.AfterFunc(duration, func() { b.endSkip(p.Address) })
	b.classifyAll(p.Address)
	b.publish()
}

func (b *balancer) endSkip(address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.restore(address)
	b.publish()
}

func (b *balancer) restore(address string) {
	if timer := b.skipped[address]; timer != nil {
		timer.Stop()
		delete(b.skipped, address)
		b.classifyAll(address)
	}
}

func (b *balancer) classifyAll(address string) {
	if d := b.destinations[address]; d != nil {
		for id := range d.ids {
			b.classify(b.targets[id])
		}
	}
}

// classify tells the pool the current state of a target.
func (b *balancer) classify(target Pick) {
	instance := target.Instance
	isSkipped := b.skipped[target.Address] != nil
	b.pool.Put(instance.ID, target, choose.Candidate{
		Version:     instance.Version,
		Share:       instance.Share,
		Weight:      instance.Weight,
		IsPreferred: b.zone != "" && instance.Zone == b.zone && !isSkipped,
		IsSkipped:   isSkipped,
	})
}

func (b *balancer) publish() { b.candidates.Store(b.pool.Split()) }
