package roster

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"
)

// sharedStream is an event stream with a fixed set of watches. The multiplexer's mutex guards the fields after readAt.
type sharedStream struct {
	mux      *multiplexer
	cancel   context.CancelFunc
	openedAt time.Time
	jitter   time.Duration // Delays the restart of a late clock.
	readAt   atomic.Pointer[time.Time]

	watches   map[integer]*sharedWatch // Only those that a subscription uses. The stream ends with the last one.
	running   int                      // The number of watches that the node serves.
	clock     streamClock
	isIdle    bool // Set if the last message was shared progress.
	isBlocked bool // Set while the stream waits for a follower, so that its silence isn't the node's fault.
}

// sharedWatch is one watch of a shared stream.
type sharedWatch struct {
	cursor
	stream *sharedStream
	id     integer
	sub    *subscription
	isOpen bool // Set by the first message.
}

// newSharedStream gives each subscription a watch: its first, or a replacement.
func newSharedStream(m *multiplexer, subs []*subscription) (*sharedStream, request) {
	openedAt := now()
	s := &sharedStream{mux: m, openedAt: openedAt, watches: map[integer]*sharedWatch{}, running: len(subs)}
	s.jitter = randomPart(clockRestartJitter)
	s.readAt.Store(&openedAt)
	requests := []object{{"shareProgress": object{"seq": fmt.Sprint(clockSeq)}}}
	for i, sub := range subs {
		w := &sharedWatch{cursor: sub.start, stream: s, id: integer(i + 1), sub: sub}
		if sub.current == nil {
			sub.current = w
		} else {
			w.cursor, sub.replacement = newCursor(sub.current.position, sub.current.receivedAt), w
		}
		s.watches[w.id] = w
		requests = append(requests, w.resumeRequest())
	}
	return s, request{http.MethodPost, "/v1/watches", acceptEvents, object{"requests": requests}, s.startClock}
}

func (w *sharedWatch) resumeRequest() object {
	watch := object{
		"selector": w.sub.selector,
		"after":    object{"clusterId": w.position.ClusterID, "revision": fmt.Sprint(w.position.Revision)},
		// The follower checks the age, with a limit that changes while the stream is open.
		"maxAge": "0s",
	}
	age := since(w.receivedAt).Milliseconds()
	return object{"resume": object{
		"create":      object{"watchId": fmt.Sprint(w.id), "watch": watch},
		"positionAge": fmt.Sprintf("%d.%03ds", age/1000, age%1000),
	}}
}

// release stops using a watch, which the node keeps serving until the stream ends.
func (w *sharedWatch) release() {
	s := w.stream
	delete(s.watches, w.id)
	if len(s.watches) == 0 {
		s.cancel()
	}
	notify(s.mux.wake)
}

// fail ends the subscription, unless the watch is only a replacement.
func (w *sharedWatch) fail(err error) {
	if w == w.sub.current {
		w.sub.end(err)
	} else {
		w.sub.abandonReplacement()
	}
}

func (s *sharedStream) run(ctx context.Context, req request) {
	m, waitingSince := s.mux, s.openedAt
	receive := func(message *event) error {
		m.node.all.observe(ctx, nil, since(waitingSince) > lateAfter)
		defer func() { waitingSince = now() }()
		return s.receive(message)
	}
	body, err := m.node.open(ctx, req)
	if err == nil {
		err = m.node.readEvents(observedReader{body, s.onRead}, receive, s.onCanceled)
		body.Close()
	}
	err = m.node.explain(err)
	m.node.all.observe(ctx, err, since(waitingSince) > lateAfter)
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, w := range s.watches {
		w.fail(err)
	}
	m.hasRoom.Broadcast()
}

// startClock runs just before the request is written, and again if it is repeated.
func (s *sharedStream) startClock() {
	s.mux.mu.Lock()
	defer s.mux.mu.Unlock()
	s.clock.requestedAt = now()
}

func (s *sharedStream) onRead() {
	readAt := now()
	s.readAt.Store(&readAt)
}

func (s *sharedStream) onCanceled(data []byte, err error) {
	var canceled struct{ WatchID integer }
	// An invalid id stays 0, which no watch has.
	_ = json.Unmarshal(data, &canceled)
	s.mux.mu.Lock()
	defer s.mux.mu.Unlock()
	s.running--
	if w := s.watches[canceled.WatchID]; w != nil {
		w.fail(err)
	}
	s.mux.hasRoom.Broadcast()
}

func (s *sharedStream) receive(message *event) error {
	m, receivedAt := s.mux, now()
	m.mu.Lock()
	defer m.mu.Unlock()
	wasLateSince := s.clock.lateSince
	message.currentAt = s.clock.read(message, receivedAt)
	if !s.clock.lateSince.Equal(wasLateSince) {
		notify(m.wake)
	}
	ids := message.WatchIDs
	if s.isIdle = len(ids) > 0; !s.isIdle {
		ids = []integer{message.WatchID}
	}
	for _, id := range ids {
		if w := s.watches[id]; w != nil {
			w.receive(message, receivedAt)
		}
	}
	for _, id := range ids {
		for s.watches[id] != nil && len(s.watches[id].sub.unread) >= unreadMessagesMax {
			s.isBlocked = true
			m.hasRoom.Wait()
			s.isBlocked = false
			s.onRead()
		}
	}
	return nil
}

func (w *sharedWatch) receive(message *event, receivedAt time.Time) {
	sub := w.sub
	w.isOpen = true
	if w == sub.replacement {
		sub.handOver()
	}
	w.advance(message, receivedAt)
	if w == sub.current {
		sub.unread = append(sub.unread, message)
		notify(sub.wake)
	}
	sub.handOver()
}

func (s *sharedStream) size() (size int) {
	for _, w := range s.watches {
		size += w.sub.size()
	}
	return size
}

// isSettled reports whether the stream takes no part in a replacement, and has no step that one would repeat.
func (s *sharedStream) isSettled() bool {
	for _, w := range s.watches {
		if w.sub.replacement != nil || w.isInStep {
			return false
		}
	}
	return true
}
