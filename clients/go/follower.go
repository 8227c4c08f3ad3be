package roster

import (
	"context"
	"time"
)

const (
	// An outdated node gets less patience than a silent one.
	nodeAgeMax = 8 * time.Second
	// A stream is healthy while its messages are at most this far apart, and this old.
	healthyDelay = 1500 * time.Millisecond
	// A stream must be healthy for this long before earlier failures are forgotten.
	stableTime = 2 * time.Second
)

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
// It lists before each watch, because only a linearizable list shows which cluster and history are the current ones.
type follower struct {
	nodes    *nodes
	selector selector
	view     *view
	turn     turn
	onError  func(err error, failures int)

	list         *listing
	positionedAt time.Time
	tried        attempts
}

// run even retries rejections, because the alternative is a frozen list.
func (f *follower) run(ctx context.Context) {
	for {
		n, err := f.loadInTurn(ctx)
		if err == nil {
			err = f.watch(ctx, n)
		}
		if ctx.Err() != nil {
			return
		}
		f.tried.add(err)
		f.onError(err, f.tried.failures)
		f.nodes.failOver(n)
		sleep(ctx, f.tried.backoff(f.nodes.count(), backoffMax), nil)
	}
}

func (f *follower) patience() time.Duration { return f.tried.patience(f.nodes.count()) }

// loadInTurn chooses the node after the wait, because the previous follower may have failed over. The first list has a
// caller with a deadline, so it doesn't wait.
func (f *follower) loadInTurn(ctx context.Context) (*node, error) {
	if f.list != nil {
		select {
		case f.turn <- struct{}{}:
			defer func() { <-f.turn }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	n := f.nodes.current()
	return n, f.load(ctx, n)
}

func (f *follower) load(ctx context.Context, n *node) error {
	list, err := f.selector.list(ctx, n, false, f.patience())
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
	f.view.replace(newSnapshot(list, true))
	return nil
}

// stream is the state of one watch.
type stream struct {
	*follower
	node                               *node
	step                               []*event
	openedAt, receivedAt, healthySince time.Time
}

func (f *follower) watch(ctx context.Context, n *node) error {
	s := &stream{follower: f, node: n, openedAt: now()}
	receive := func(message *event) error {
		if message.Reset.Reason == "OTHER_CLUSTER" && message.Datacenter == "" {
			// Only a linearizable list shows which cluster is the current one.
			return newError(unavailable, "%s belongs to another cluster", n.endpoint)
		}
		s.receive(message)
		return s.checkHealth(message.Header)
	}
	return n.shared.watch(ctx, f.selector.message(), newCursor(f.list.position, f.positionedAt), f.patience, receive)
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
		s.list.position, s.positionedAt = *message.Position, now()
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
	for _, message := range s.step {
		for _, change := range message.Changes {
			switch change.Kind {
			case "REMOVE":
				delete(s.list.instances, change.Removed.ID)
			case "PUT":
				s.list.instances[change.Instance.Key.ID] = change.Instance.instance()
			}
		}
	}
	s.step = nil
	s.view.replace(newSnapshot(s.list, true))
}

func (s *stream) checkHealth(h header) error {
	age, known := h.age()
	limit := lesser(s.patience(), nodeAgeMax)
	// Leaving within a step would waste it. If all nodes have an old mirror, leaving at once would list without a pause.
	mayLeave := len(s.step) == 0 && since(s.openedAt) >= limit/2
	if mayLeave && (!known || age > limit) {
		return newError(slow, "the state of %s is outdated", s.node.endpoint)
	}
	if len(s.step) > 0 || !known || age > healthyDelay || since(s.receivedAt) > healthyDelay {
		s.healthySince = now()
	}
	s.receivedAt = now()
	if since(s.healthySince) >= stableTime {
		s.tried = attempts{}
	}
	return nil
}
