package roster

import (
	"sync"
	"time"
)

// view is the list that a discovery shows to the application.
type view struct {
	balancer   *balancer
	emptyGrace time.Duration

	mu      sync.Mutex
	list    orderedList // The shown instances.
	latest  listState
	shown   listState // Differs from latest during the grace period.
	grace   *time.Timer
	changed chan struct{}
}

// listState describes a list, without its instances.
type listState struct {
	size       int
	datacenter string
	currentAt  time.Time
	isFollowed bool // False for a list that only bridges the start.
}

// read returns the state of the list, and a channel that is closed when the list changes.
func (v *view) read() (listState, <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.shown, v.changed
}

// instances returns the list, which the caller must not change.
func (v *view) instances() []*Instance {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.list.read()
}

// replace takes the latest list. Unless step is nil, it holds all changes since the previous call, and the other
// instances aren't visited.
func (v *view) replace(next *listing, step changes, isFollowed bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.latest.isFollowed && !isFollowed {
		return
	}
	v.latest = listState{len(next.instances), next.datacenter, next.currentAt, isFollowed}
	if v.latest.size > 0 || v.shown.size == 0 || v.emptyGrace == 0 {
		v.show(next.instances, step)
	} else if v.grace == nil {
		changed := v.changed
		v.grace = time.AfterFunc(v.emptyGrace, func() { v.endGrace(changed) })
	}
}

func (v *view) endGrace(changed <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if !isClosed(changed) {
		v.show(nil, nil)
	}
}

// confirm records that the latest list includes all writes that were acknowledged before a time.
func (v *view) confirm(currentAt time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.latest.currentAt = currentAt
	if v.grace == nil {
		v.shown.currentAt = currentAt
	}
}

func (v *view) show(instances map[string]*Instance, step changes) {
	if v.grace != nil {
		v.grace.Stop()
	}
	// During the grace period, the step doesn't refer to the shown list.
	if step == nil || v.grace != nil {
		step = make(changes, len(instances))
		for _, shown := range v.list.read() {
			step[shown.ID] = nil
		}
		for id, instance := range instances {
			step[id] = instance
		}
	}
	v.balancer.apply(step)
	v.list.apply(step)
	close(v.changed)
	v.shown, v.grace, v.changed = v.latest, nil, make(chan struct{})
}
