package roster

import (
	"context"
	"sync"
	"time"
)

const (
	// A node allows 1,000 watches on a stream. A large selector counts as several, because a request's size is limited.
	streamSizeMax     = 1000
	selectorUnitBytes = 1024

	// New subscriptions within this time share a stream.
	openingDelay = 20 * time.Millisecond
	// A merge waits until the subscriptions haven't changed for quietTime, but no longer than mergeDelayMax.
	quietTime     = 250 * time.Millisecond
	mergeDelayMax = 5 * time.Second
	// The pause after a merge grows with its size, which limits the cost of subscriptions that keep changing.
	mergePausePerWatch = 20 * time.Millisecond
	mergeBackoffMax    = time.Minute
	handOverTimeout    = 10 * time.Second

	clockRestartInterval = time.Minute
	clockRestartJitter   = 10 * time.Second

	never = time.Hour
)

// multiplexer carries all watches on one node in as few event streams as possible. HTTP/1.1 can't add a watch to a
// stream or remove one. So new subscriptions get a new stream, and a later one replaces the streams that are small, have
// unused watches, or have a late clock.
type multiplexer struct {
	node *node
	wake chan struct{}

	mu         sync.Mutex
	hasRoom    sync.Cond // Signals that a subscription has read its messages, or has ended.
	isRunning  bool
	lists      int             // The number of lists in progress on the node.
	waiting    []*subscription // Those that have no stream yet.
	streams    []*sharedStream
	changedAt  time.Time // The last start or end of a subscription, or end of a list.
	untidyAt   time.Time // The time since which a merge is needed, or zero.
	mayMergeAt time.Time
	merges     int // The number of merges since none was needed.
	// mayRestartAt is the earliest time to replace a stream for its clock.
	mayRestartAt time.Time
}

func newMultiplexer(n *node) *multiplexer {
	m := &multiplexer{node: n, wake: make(chan struct{}, 1)}
	m.hasRoom.L = &m.mu
	return m
}

// expectSubscription delays new streams until done is called at the end of a list.
func (m *multiplexer) expectSubscription() (done func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lists++
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.lists--
		m.changedAt = now()
		notify(m.wake)
	}
}

func (m *multiplexer) subscribe(sub *subscription) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.waiting, m.changedAt = append(m.waiting, sub), now()
	if !m.isRunning {
		m.isRunning = true
		go m.run()
	}
	notify(m.wake)
}

func (m *multiplexer) unsubscribe(sub *subscription) {
	m.mu.Lock()
	defer m.mu.Unlock()
	sub.end(ErrClosed)
	m.waiting = filter(m.waiting, func(other *subscription) bool { return other != sub })
	m.changedAt = now()
	m.hasRoom.Broadcast()
	notify(m.wake)
}

// run ends with the last subscription.
func (m *multiplexer) run() {
	for {
		m.mu.Lock()
		m.streams = filter(m.streams, func(s *sharedStream) bool { return len(s.watches) > 0 })
		if len(m.waiting) == 0 && len(m.streams) == 0 {
			m.isRunning, m.untidyAt, m.merges = false, time.Time{}, 0
			m.mu.Unlock()
			return
		}
		delay := m.plan()
		m.mu.Unlock()
		sleep(context.Background(), delay, m.wake)
	}
}

// plan opens a stream if one is due, and returns the time until it must run again.
func (m *multiplexer) plan() time.Duration {
	isHandingOver := m.expireReplacements()
	switch {
	case len(m.waiting) > 0:
		if delay := m.untilOpening(); delay > 0 {
			return delay
		}
		m.openForWaiting()
		return 0
	case isHandingOver:
		return quietTime
	}
	return m.planMerge()
}

// untilOpening returns the time for which the waiting subscriptions wait for others. Each stream uses up a connection,
// so the discoveries of a program's start share one. A watch that resumes is already late, and hardly waits.
func (m *multiplexer) untilOpening() time.Duration {
	waited := since(m.waiting[0].startedAt)
	for _, sub := range m.waiting {
		if !sub.hasListed {
			return openingDelay - waited
		}
	}
	remaining := m.node.all.patience.at(now())/2 - waited
	if m.lists > 0 {
		return remaining
	}
	return lesser(remaining, openingDelay-since(m.changedAt))
}

// expireReplacements gives up those that take too long, and reports whether others remain.
func (m *multiplexer) expireReplacements() (remain bool) {
	for _, s := range m.streams {
		hasExpired := since(s.openedAt) >= handOverTimeout
		for _, w := range s.watches {
			if w == w.sub.replacement && hasExpired {
				w.sub.abandonReplacement()
			}
			remain = remain || w == w.sub.replacement
		}
	}
	return remain
}

// openForWaiting also takes over the streams that are no larger than the new one. A burst of n subscriptions thus
// needs O(log n) connections, and opens O(n log n) watches.
func (m *multiplexer) openForWaiting() {
	count, size := 0, 0
	for count < len(m.waiting) && (count == 0 || size+m.waiting[count].size() <= streamSizeMax) {
		count, size = count+1, size+m.waiting[count].size()
	}
	subs := cloneSlice(m.waiting[:count])
	m.waiting = cloneSlice(m.waiting[count:])
	for _, sub := range subs {
		sub.startedAt = now()
		notify(sub.wake)
	}
	settled := filter(m.streams, (*sharedStream).isSettled)
	m.open(subs, chooseAbsorbed(m.describe(settled), size))
}

func (m *multiplexer) planMerge() time.Duration {
	sources := chooseMerged(m.describe(m.streams))
	if len(sources) == 0 {
		m.untidyAt, m.merges = time.Time{}, 0
		delay := never
		for _, s := range m.streams {
			delay = lesser(delay, m.untilRestart(s))
		}
		return delay
	}
	m.untidyAt = orDefault(m.untidyAt, now())
	if delay := lesser(quietTime-since(m.changedAt), mergeDelayMax-since(m.untidyAt)); delay > 0 {
		return delay
	}
	if now().Before(m.mayMergeAt) {
		return -since(m.mayMergeAt)
	}
	size, restartsClock := 0, false
	for _, source := range sources {
		if !source.stream.isSettled() {
			return quietTime
		}
		size, restartsClock = size+source.size, restartsClock || m.untilRestart(source.stream) <= 0
	}
	if restartsClock {
		m.mayRestartAt = now().Add(clockRestartInterval)
	}
	m.open(nil, sources)
	// If a merge is still needed after this one, the node has probably refused it.
	half := lesser(quietTime<<lesser(m.merges, 10), mergeBackoffMax) / 2
	m.mayMergeAt = now().Add(half + randomPart(half) + time.Duration(size)*mergePausePerWatch)
	m.untidyAt, m.merges = time.Time{}, m.merges+1
	return 0
}

// untilRestart returns the time until a stream is due to be replaced for its clock.
func (m *multiplexer) untilRestart(s *sharedStream) time.Duration {
	if s.clock.lateSince.IsZero() {
		return never
	}
	// While nodes are slow, the clock of a new stream would be late too.
	if m.node.all.patience.at(now()) > patienceMin {
		return time.Second
	}
	return s.jitter - lesser(since(s.clock.lateSince), since(orDefault(m.mayRestartAt, s.clock.lateSince)))
}

func (m *multiplexer) describe(streams []*sharedStream) []candidate {
	candidates := make([]candidate, len(streams))
	for i, s := range streams {
		candidates[i] = candidate{s, s.size(), s.running > len(s.watches) || m.untilRestart(s) <= 0}
	}
	return candidates
}

// open starts a stream for new subscriptions, and for those of other streams. If the node has no room for all watches,
// the new ones come first.
func (m *multiplexer) open(subs []*subscription, sources []candidate) {
	for _, source := range sources {
		for _, w := range source.stream.watches {
			subs = append(subs, w.sub)
		}
	}
	s, req := newSharedStream(m, subs)
	var ctx context.Context
	ctx, s.cancel = context.WithCancel(m.node.all.ctx)
	m.streams = append(m.streams, s)
	go s.run(ctx, req)
}
