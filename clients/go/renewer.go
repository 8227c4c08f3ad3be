package roster

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

const (
	renewalBatchMax = 10_000
	expiryMargin    = 100 * time.Millisecond
	// Go's timers stand still while the machine is suspended, so the renewer reads its own clock this often.
	renewerSleepMax = time.Second
)

// lease is the lease of one instance.
type lease struct {
	id, clusterID string
	ttl           time.Duration
	sentAt        atomic.Pointer[time.Time] // A time before the last acknowledged grant or renewal was sent.
	ended         chan error                // Receives a rejection, or nil if the instance must be registered again.
	group         groupKey                  // Guarded by the renewer's mutex.
}

func (l *lease) age() time.Duration { return since(*l.sentAt.Load()) }

// isValid allows for 1 % of clock drift.
func (l *lease) isValid() bool { return l.age() < l.ttl-l.ttl/100-expiryMargin }

// renewer renews leases in batches, even overdue ones, because leases don't expire while there is no quorum.
type renewer struct {
	ctx   context.Context
	nodes *nodes

	mu     sync.Mutex
	groups map[groupKey]map[*lease]bool // Each has a goroutine, which deletes it once it is empty.
}

// groupKey identifies leases that share a call. They have the same TTL, because the shortest one decides how long a
// node waits for the commit. One forbidden lease fails a whole call, whose leases then continue alone.
type groupKey struct {
	ttl   time.Duration
	alone *lease
}

func newRenewer(ctx context.Context, nodes *nodes) *renewer {
	return &renewer{ctx: ctx, nodes: nodes, groups: map[groupKey]map[*lease]bool{}}
}

func (r *renewer) add(l *lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.join(l, groupKey{ttl: l.ttl})
}

func (r *renewer) join(l *lease, key groupKey) {
	if r.groups[key] == nil {
		r.groups[key] = map[*lease]bool{}
		go r.run(key)
	}
	l.group, r.groups[key][l] = key, true
}

func (r *renewer) remove(l *lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.groups[l.group], l)
}

func (r *renewer) end(l *lease, rejection error) {
	r.remove(l)
	l.ended <- rejection
}

func (r *renewer) separate(batch []*lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range batch {
		if r.groups[l.group][l] {
			delete(r.groups[l.group], l)
			r.join(l, groupKey{l.ttl, l})
		}
	}
}

func (r *renewer) run(key groupKey) {
	failures := 0
	for r.ctx.Err() == nil {
		batch, dueIn, exists := r.nextBatch(key)
		if !exists {
			return
		}
		if dueIn > 0 {
			// A lease that is added meanwhile is overdue if its Register was retried.
			sleep(r.ctx, lesser(dueIn, lesser(renewerSleepMax, key.ttl/10)), nil)
			continue
		}
		n, sentAt := r.nodes.current(), now()
		// A node may delay a background renewal briefly, to commit it with others.
		isBackground := failures == 0 && -dueIn < key.ttl/6
		err := r.renew(n, batch, renewalTimeout(r.nodes.patience.at(sentAt), key.ttl), isBackground)
		r.nodes.observe(r.ctx, err, since(sentAt) > renewalLateAfter(key.ttl))
		if err == nil {
			failures = 0
			continue
		}
		if !isTemporary(err) && failures == 0 {
			r.nodes.logf("roster: cannot renew leases: %v", err)
		}
		failures++
		r.nodes.failOver(n)
		sleep(r.ctx, backoff(failures, r.nodes.count(), lesser(backoffMax, key.ttl/10)), nil)
	}
}

// nextBatch returns the leases that are at least half due. Renewing them early aligns their schedules.
func (r *renewer) nextBatch(key groupKey) (batch []*lease, dueIn time.Duration, exists bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.groups[key]) == 0 {
		delete(r.groups, key)
		return nil, 0, false
	}
	dueIn, at := key.ttl, now()
	for l := range r.groups[key] {
		age := at.Sub(*l.sentAt.Load())
		dueIn = lesser(dueIn, key.ttl/3-age)
		if age >= key.ttl/6 && len(batch) < renewalBatchMax {
			batch = append(batch, l)
		}
	}
	return batch, dueIn, true
}

type renewal struct {
	LeaseID, Outcome string
	Instances        int
}

// renew returns an error if some leases should be tried on the next node.
func (r *renewer) renew(n *node, batch []*lease, timeout time.Duration, isBackground bool) error {
	ids := make([]string, len(batch))
	for i, l := range batch {
		ids[i] = l.id
	}
	var result struct {
		envelope
		Results []renewal
	}
	req := rpc("Leases/Renew", object{"leaseIds": ids})
	if isBackground {
		req.header = http.Header{"Roster-Background": {"true"}}
	}
	sentAt := now()
	err := n.call(r.ctx, req, timeout, &result)
	switch {
	case Reason(err) == "NOT_ALLOWED" && len(batch) > 1:
		r.separate(batch)
		return nil
	case isTemporary(err) || r.nodes.isCorrectable(err):
		return err
	case err != nil:
		for _, l := range batch {
			r.end(l, err)
		}
		return nil
	}
	renewals := map[string]renewal{}
	for _, it := range result.Results {
		renewals[it.LeaseID] = it
	}
	for _, l := range batch {
		switch it := renewals[l.id]; {
		// A restored cluster still has the lease, but may have an older record.
		case result.Header.ClusterID != l.clusterID || it.Outcome == "NOT_FOUND":
			r.end(l, nil)
		case it.Outcome != "RENEWED":
			err = newError(unavailable, "%s could not confirm a renewal in time", n.endpoint)
		case it.Instances == 0:
			r.end(l, nil)
		default:
			l.sentAt.Store(&sentAt)
			r.nodes.markWorking()
		}
	}
	return err
}
