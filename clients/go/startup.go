package roster

import (
	"context"
	"fmt"
	"sync"
	"time"

	"roster.invalid/roster/internal/observe"
)

const (
	// With a cached list, the start waits only long enough to get past one hung node.
	cachedStartTimeout = 3 * time.Second
	staleListInterval  = 250 * time.Millisecond
	// The time that other nodes get to offer a newer stale list than the first.
	newerListWait = 200 * time.Millisecond
)

// startup chooses the first list of a discovery: the follower's, or else a node's stale one, or else the cached one.
type startup struct {
	*Discovery
	observer  observe.Func
	cached    *listing
	cachedAt  time.Time
	rejection chan error
	outage    chan struct{} // With a cached list, signals that the follower has failed on each node.
	urgent    chan struct{} // Closed after half of the time, when the follower must not wait for its turn.

	mu           sync.Mutex
	lastErr      error
	refusals     int // The number of consecutive attempts that have failed to connect.
	hasEnded     bool
	loggedReason string
}

func newStartup(d *Discovery, observer observe.Func) *startup {
	s := &startup{Discovery: d, observer: observer, rejection: make(chan error, 1)}
	s.outage, s.urgent = make(chan struct{}, 1), make(chan struct{})
	return s
}

// onError receives the follower's errors. A rejection fails the start, and is logged after that.
func (s *startup) onError(err error, failures int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastErr = moreUseful(s.lastErr, err)
	if s.refusals++; details(err).kind != unreachable {
		s.refusals = 0
	}
	if !s.hasEnded {
		s.observer(s.lastErr, s.cached == nil && s.refusals >= s.client.nodes.count())
	}
	switch {
	case isTemporary(err):
		if s.cached != nil && failures >= s.client.nodes.count() {
			notify(s.outage)
		}
	case !s.hasEnded && len(s.rejection) == 0:
		s.rejection <- err
	case s.hasEnded && (failures == 1 || Reason(err) != s.loggedReason):
		s.loggedReason = Reason(err)
		s.client.logf("roster: cannot follow %s; keeping the last list: %v", s.selector.Service, err)
	}
}

// end returns the follower's last error.
func (s *startup) end() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hasEnded = true
	return s.client.nodes.cause(s.lastErr)
}

func (s *startup) wait(ctx context.Context, listed, stopped <-chan struct{}) error {
	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()
	if s.cached != nil {
		ctx, cancel = context.WithTimeout(ctx, cachedStartTimeout)
		defer cancel()
	}
	deadline, _ := ctx.Deadline()
	defer time.AfterFunc(time.Until(deadline)/2, func() { close(s.urgent) }).Stop()
	fallback := make(chan *listing, 1)
	go s.findFallback(ctx, fallback)
	var stale *listing
	select {
	case err := <-s.rejection:
		return err
	case <-stopped:
		return fmt.Errorf("the client is %w", ErrClosed)
	case <-listed:
	case stale = <-fallback:
	case <-ctx.Done():
	}
	lastErr := s.end()
	switch shown, _ := s.view.read(); {
	case shown.isFollowed:
	case stale != nil:
		s.client.logf("roster: using a stale list of %s: %v", s.selector.Service, lastErr)
		s.view.replace(stale, nil, false)
	case s.cached != nil && ctx.Err() != context.Canceled:
		s.client.logf("roster: using the cached list of %s: %v", s.selector.Service, lastErr)
		s.view.replace(s.cached, nil, false)
	default:
		return gaveUp(ctx.Err(), lastErr)
	}
	return nil
}

// findFallback sends a stale list, or nil if waiting longer would only delay the use of the cached one.
func (s *startup) findFallback(ctx context.Context, fallback chan<- *listing) {
	deadline, _ := ctx.Deadline()
	// The delay outlasts an election, so that a program sees its own registration.
	delay := lesser(time.Until(deadline), defaultTimeout) / 2
	for isBusy := true; isBusy; {
		startedAt := now()
		if !sleep(ctx, delay, s.outage) {
			return
		}
		// Mere silence doesn't outweigh a recent success. A failure does.
		if since(startedAt) >= delay {
			startedAt = now().Add(-patienceLifetime)
		}
		isBusy = s.client.nodes.hasWorkedSince(startedAt)
	}
	// Some nodes may hang, so all are asked at once.
	nodes := s.client.nodes.list()
	results := make(chan *listing, len(nodes))
	for _, n := range nodes {
		go func(n *node) { results <- s.staleList(ctx, n) }(n)
	}
	fallback <- newestList(results, len(nodes), deadline)
}

// newestList chooses among the first list and those that soon follow it.
func newestList(results <-chan *listing, count int, deadline time.Time) *listing {
	var newest *listing
	for ; count > 0 && newest == nil; count-- {
		newest = <-results
	}
	timeout := time.After(lesser(newerListWait, time.Until(deadline)/4))
	for ; count > 0; count-- {
		select {
		case list := <-results:
			if list != nil && list.currentAt.After(newest.currentAt) {
				newest = list
			}
		case <-timeout:
			return newest
		}
	}
	return newest
}

// staleList keeps asking a node until ctx ends, but only once if there is a cached list.
func (s *startup) staleList(ctx context.Context, n *node) *listing {
	for {
		list, err := s.selector.list(ctx, n, true)
		if err == nil && s.isUsable(list) {
			return list
		}
		if s.cached != nil || !sleep(ctx, staleListInterval, nil) {
			return nil
		}
	}
}

func (s *startup) isUsable(list *listing) bool {
	// A node that doesn't know its age may never have loaded the registry, or may be older than the cache.
	if list.currentAt.IsZero() {
		return len(list.instances) > 0 && s.cached == nil
	}
	return s.cached == nil || now().Sub(list.currentAt) < time.Since(s.cachedAt)
}
