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
	latest  snapshot
	shown   snapshot // Differs from latest during the grace period.
	grace   *time.Timer
	changed chan struct{}
}

type snapshot struct {
	instances  []*Instance
	datacenter string
	currentAt  time.Time
	isFollowed bool // False for a list that only bridges the start.
}

func newSnapshot(from *listing, isFollowed bool) snapshot {
	instances := make([]*Instance, 0, len(from.instances))
	for _, id := range sortedKeys(from.instances) {
		instances = append(instances, from.instances[id])
	}
	return snapshot{instances, from.datacenter, from.currentAt, isFollowed}
}

// read returns the list, and a channel that is closed when it changes.
func (v *view) read() (snapshot, <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.shown, v.changed
}

func (v *view) replace(next snapshot) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.latest.isFollowed && !next.isFollowed {
		return
	}
	v.latest = next
	if len(next.instances) > 0 || len(v.shown.instances) == 0 || v.emptyGrace == 0 {
		v.show()
	} else if v.grace == nil {
		changed := v.changed
		v.grace = time.AfterFunc(v.emptyGrace, func() { v.endGrace(changed) })
	}
}

func (v *view) endGrace(changed <-chan struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if !isClosed(changed) {
		v.show()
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

func (v *view) show() {
	if v.grace != nil {
		v.grace.Stop()
	}
	v.balancer.setInstances(v.latest.instances)
	close(v.changed)
	v.shown, v.grace, v.changed = v.latest, nil, make(chan struct{})
}
