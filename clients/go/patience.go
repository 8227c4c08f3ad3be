package roster

import (
	"sync"
	"time"
)

const (
	patienceMin = 2 * time.Second
	patienceMax = 16 * time.Second
	ageLimitMax = 8 * time.Second
	lateAfter   = 1500 * time.Millisecond
	// A prompt response resets the patience once nothing has been slow for its length and this margin. An open watch
	// gets prompt messages even while calls are slow, so those must have had the time to end.
	recoveryMargin = 2 * time.Second
	// An idle client resets it after this long.
	patienceLifetime = time.Minute
)

// patience is the one timeout for a client's calls, watches and renewals. It grows while nodes are slow, because a
// fleet that keeps leaving busy nodes keeps them busy. docs/use/writing-a-client.md defines the policy.
type patience struct {
	mu       sync.Mutex
	value    time.Duration
	previous time.Duration // The value before raisedAt.
	raisedAt time.Time
	slowAt   time.Time // The last timeout or late response.
	isNew    bool
}

func (p *patience) at(t time.Time) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.current(t)
}

// forWait returns the limit of a wait that is in progress. A later increase doesn't extend it, or the first call to
// notice a hung node would keep the watches there.
func (p *patience) forWait(startedAt, t time.Time) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if startedAt.Before(p.raisedAt) {
		return lesser(p.previous, p.current(t))
	}
	return p.current(t)
}

func (p *patience) onTimeout(t time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// Waits that end together count once.
	if value := p.current(t); value == patienceMin || t.Sub(p.raisedAt) >= value/8*7 {
		p.double(t)
	}
	p.slowAt = t
}

func (p *patience) onResponse(t time.Time, isLate bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if isLate {
		if p.current(t) == patienceMin {
			p.double(t)
		}
		p.slowAt = t
	} else if t.Sub(p.slowAt) >= p.value+recoveryMargin {
		p.value, p.isNew = patienceMin, false
	}
}

func (p *patience) current(t time.Time) time.Duration {
	if p.value == 0 || t.Sub(p.slowAt) >= patienceLifetime {
		return patienceMin
	}
	return p.value
}

func (p *patience) double(t time.Time) {
	p.previous = p.current(t)
	p.value, p.raisedAt = lesser(2*p.previous, patienceMax), t
	p.isNew = true
}

// takeIncrease reports each doubling once, also at the limit.
func (p *patience) takeIncrease() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isNew := p.isNew
	p.isNew = false
	return isNew
}

// ageLimit returns the age at which a watch leaves its node.
func ageLimit(patience time.Duration) time.Duration { return lesser(patience, ageLimitMax) }

// pauseMax returns the longest pause after OVERLOADED.
func pauseMax(patience time.Duration) time.Duration {
	return patience/2 - lesser(patience/2, patienceMin)
}

// renewalTimeout returns the time that a node takes to confirm a renewal or to give up, plus some for the network.
func renewalTimeout(patience, ttl time.Duration) time.Duration {
	if patience == patienceMin {
		return lesser(patience, ttl/4) * 3 / 2
	}
	return lesser(patience*3/2, ttl/2+lesser(250*time.Millisecond, ttl/10))
}

func renewalLateAfter(ttl time.Duration) time.Duration { return renewalTimeout(patienceMin, ttl) / 2 }
