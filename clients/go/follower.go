package roster

import (
	"context"
	"time"
)

// A watch must work for this long before earlier failures are forgotten.
const stableTime = 2 * time.Second

// event is a message of a watch.
type event struct {
	envelope
	Kind    string
	More    bool
	Changes []struct {
		Kind     string
		Instance record
		Removed  instanceKey
	}
	Position *position
	Reset    struct{ Reason string }

	WatchID  integer
	WatchIDs []integer
	Clock    struct {
		Seq     integer
		Elapsed string
	}
	currentAt time.Time // A time at which Position was current, or zero.
}

func (e *event) isStep() bool { return e.Kind == "SNAPSHOT" || e.Kind == "CHANGES" }

// follower keeps a view up to date, on one node after another.
//
// It resumes a watch from its position. Only if a node has another history does it list again, because only a
// linearizable list shows which cluster and history are the current ones.
type follower struct {
	nodes    *nodes
	selector selector
	view     *view
	turn     turn
	start    *startup

	list         *listing
	positionedAt time.Time // The time at which the position first arrived.
	failures     int
	// The outage of a datacenter says nothing about the nodes, so the age of its watch has a patience of its own.
	datacenterPatience patience
}

// run even retries rejections, because the alternative is a frozen list.
func (f *follower) run(ctx context.Context) {
	for needsList := true; ; {
		var err error
		n := f.nodes.current()
		if needsList {
			n, err = f.loadInTurn(ctx)
		}
		if err == nil {
			err = f.watch(ctx, n, needsList)
			needsList = Reason(err) == "OTHER_CLUSTER" || Reason(err) == "REVISION_IN_FUTURE"
		}
		if ctx.Err() != nil {
			return
		}
		f.failures++
		f.start.onError(err, f.failures)
		f.nodes.failOver(n)
		sleep(ctx, f.nodes.sharePause(f.nodes.pause(f.failures, err)), nil)
	}
}

// loadInTurn chooses the node after the wait, because the previous follower may have failed over.
func (f *follower) loadInTurn(ctx context.Context) (*node, error) {
	var urgent <-chan struct{}
	if f.list == nil {
		urgent = f.start.urgent
	}
	select {
	case f.turn <- struct{}{}:
		defer func() { <-f.turn }()
	case <-urgent:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	n := f.nodes.current()
	err := f.load(ctx, n)
	if err != nil && ctx.Err() == nil {
		// This must precede the next follower's turn.
		f.nodes.failOver(n)
	}
	return n, err
}

func (f *follower) load(ctx context.Context, n *node) error {
	list, err := f.selector.list(ctx, n, false)
	if err != nil {
		return err
	}
	// The list of a datacenter isn't linearizable, so it may be older than the view.
	if f.list != nil && f.selector.Datacenter != "" {
		if list.position.ClusterID != f.list.position.ClusterID {
			// The watch lets the node decide which cluster is the current one.
			return nil
		}
		if !list.position.hasReached(f.list.position) && !list.currentAt.After(f.positionedAt) {
			return newError(unavailable, "%s is behind the last list", n.endpoint)
		}
		if list.currentAt.Before(f.list.currentAt) {
			list.currentAt = f.list.currentAt
		}
	}
	f.list, f.positionedAt = list, now()
	f.view.replace(list, nil, true)
	return nil
}

// stream is the state of one watch.
type stream struct {
	*follower
	node     *node
	step     []*event
	openedAt time.Time
}

func (f *follower) watch(ctx context.Context, n *node, hasListed bool) error {
	s := &stream{follower: f, node: n, openedAt: now()}
	receive := func(message *event) error {
		if message.Reset.Reason == "OTHER_CLUSTER" && message.Datacenter == "" {
			err := newError(unavailable, "%s belongs to another cluster", n.endpoint)
			err.reason = message.Reset.Reason
			return err
		}
		s.receive(message)
		return s.checkAge(message.Header)
	}
	return n.shared.watch(ctx, f.selector.message(), newCursor(f.list.position, f.positionedAt), hasListed, receive)
}

func (s *stream) receive(message *event) {
	if message.isStep() {
		if message.Reset.Reason != "" || len(s.step) > 0 && s.step[0].Kind != message.Kind {
			s.step = nil
		}
		s.step = append(s.step, message)
		if !message.More {
			s.applyStep()
		}
	}
	if len(s.step) == 0 && message.Position != nil {
		// A message may have waited unread, so one that repeats the position must not make it look recent.
		if message.isStep() || *message.Position != s.list.position {
			s.list.position, s.positionedAt = *message.Position, now()
		}
		if message.currentAt.After(s.list.currentAt) {
			s.list.currentAt = message.currentAt
			s.view.confirm(message.currentAt)
		}
	}
}

func (s *stream) applyStep() {
	first := s.step[0]
	if first.Reset.Reason == "OTHER_CLUSTER" {
		s.list.datacenter, s.list.currentAt = first.Datacenter, time.Time{}
	}
	if first.Kind == "SNAPSHOT" {
		s.list.instances = map[string]*Instance{}
	}
	changed := changes{}
	for _, message := range s.step {
		for _, change := range message.Changes {
			switch change.Kind {
			case "REMOVE":
				delete(s.list.instances, change.Removed.ID)
				changed[change.Removed.ID] = nil
			case "PUT":
				instance := change.Instance.instance()
				s.list.instances[instance.ID], changed[instance.ID] = instance, instance
			}
		}
	}
	if first.Kind == "SNAPSHOT" {
		changed = nil
	}
	s.step = nil
	s.view.replace(s.list, changed, true)
}

func (s *stream) checkAge(h header) error {
	age, known := h.age()
	patience := &s.nodes.patience
	if s.selector.Datacenter != "" {
		patience = &s.datacenterPatience
	}
	watchedFor := since(s.openedAt)
	limit := ageLimit(patience.forWait(now().Add(-lesser(age, watchedFor)), now()))
	// Leaving within a step would waste it. If all nodes are old, leaving at once would reconnect without a pause.
	mayLeave := len(s.step) == 0 && watchedFor >= limit/2
	if mayLeave && (!known || age > limit) {
		patience.onTimeout(now())
		return newError(slow, "the state of %s is outdated", s.node.endpoint)
	}
	patience.onResponse(now(), !known || age > lateAfter)
	if watchedFor >= stableTime {
		s.failures = 0
	}
	return nil
}
