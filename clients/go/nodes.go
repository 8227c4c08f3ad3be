package roster

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"roster.invalid/roster/internal/choose"
)

const (
	// Short-lived programs exit during this delay, so they never ask for the members.
	membersDelay    = time.Second
	membersInterval = 30 * time.Second
)

var listMembers = rpc("Cluster/ListMembers", object{"local": true})

// nodes chooses a node, fails over to the next one, and learns the cluster's members.
type nodes struct {
	ctx         context.Context // Ends with the client.
	credentials *credentials
	logf        func(format string, args ...any)
	configured  []*node
	known       knownCluster
	patience    patience
	workedAt    atomic.Pointer[time.Time]
	hostAddress atomic.Pointer[string] // Set once a node has been asked for the address of this host.
	failedOver  chan struct{}
	learning    sync.Once

	mu       sync.Mutex
	members  []*node // The configured nodes, followed by the learned ones. It is replaced, never changed.
	selected *node
	resumeAt time.Time // The end of the followers' current pause.
}

func newNodes(ctx context.Context, endpoints []endpoint, credentials *credentials, logf func(string, ...any)) *nodes {
	all := &nodes{ctx: ctx, credentials: credentials, logf: logf, failedOver: make(chan struct{}, 1)}
	for _, at := range endpoints {
		if credentials.caFile != "" && at.scheme == "http" {
			at.scheme, at.saysHTTP = "https", false
		}
		if findNode(all.configured, at) == nil {
			all.configured = append(all.configured, newNode(all, at, ""))
		}
	}
	all.members, all.selected = all.configured, all.configured[choose.Below(len(all.configured))]
	return all
}

func findNode(list []*node, at endpoint) *node {
	for _, n := range list {
		if n.endpoint == at {
			return n
		}
	}
	return nil
}

func (all *nodes) list() []*node {
	all.mu.Lock()
	defer all.mu.Unlock()
	return all.members
}

func (all *nodes) count() int { return len(all.list()) }

func (all *nodes) current() *node {
	all.learning.Do(func() { go all.learnMembers() })
	all.mu.Lock()
	defer all.mu.Unlock()
	return all.selected
}

// failOver selects the node after the failed one, unless a concurrent call has already done so.
func (all *nodes) failOver(failed *node) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for i, n := range all.members {
		if n == failed && n == all.selected {
			all.selected = all.members[(i+1)%len(all.members)]
			all.selected.pool.closeSilent(trustedSilence)
			// A single endpoint may be a load balancer, behind which only a new connection leads to another node.
			if all.patience.takeIncrease() && len(all.members) == 1 {
				n.pool.disconnect()
			}
			// Slowness is no sign that the members have changed.
			if all.patience.at(now()) == patienceMin {
				notify(all.failedOver)
			}
		}
	}
}

// observe adjusts the patience to the result of a wait, unless the caller has ended it.
func (all *nodes) observe(ctx context.Context, err error, isLate bool) {
	switch {
	case ctx.Err() != nil:
	case !isTemporary(err):
		all.patience.onResponse(now(), isLate)
	case isLate:
		all.patience.onTimeout(now())
	}
}

// markWorking records a sign that the cluster has a quorum or is only busy, so that a stale list would only add load.
func (all *nodes) markWorking() {
	at := now()
	all.workedAt.Store(&at)
}

func (all *nodes) hasWorkedSince(t time.Time) bool {
	at := all.workedAt.Load()
	return at != nil && at.After(t)
}

// pause returns the delay before the next attempt of a call or a watch.
func (all *nodes) pause(failures int, err error) time.Duration {
	if limit := pauseMax(all.patience.at(now())); limit > 0 && Reason(err) == "OVERLOADED" {
		return randomPart(limit)
	}
	return backoff(failures, all.count(), backoffMax)
}

// sharePause makes followers that fail together return together, so that they need only one stream.
func (all *nodes) sharePause(pause time.Duration) time.Duration {
	all.mu.Lock()
	defer all.mu.Unlock()
	if pause == 0 {
		return 0
	}
	if all.resumeAt.Before(now()) {
		all.resumeAt = now().Add(pause)
	}
	return -since(all.resumeAt)
}

func (all *nodes) disconnect() {
	for _, n := range all.list() {
		n.pool.disconnect()
	}
}

// cause returns the last error of a call, or names the node that it waits for if no attempt has ended yet.
func (all *nodes) cause(last error) error {
	if last != nil {
		return last
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	return newError(slow, "no response from %s", all.selected.endpoint)
}

func isTemporary(err error) bool { return errors.Is(err, ErrUnavailable) }

// isCorrectable reports whether an operator can end an error by replacing the token file.
func (all *nodes) isCorrectable(err error) bool {
	return isAboutToken(err) && all.credentials.tokenFile != ""
}

// call repeats a call on one node after another, for as long as shouldRetry accepts its errors.
func (all *nodes) call(ctx context.Context, req request, result response, shouldRetry func(error) bool) error {
	var last error
	timeout := all.patience.at(now())
	for failures := 1; ; failures++ {
		// A hung leader can fail two attempts: one that is forwarded to it, and one that is sent to it.
		if failures > 2 {
			timeout = all.patience.at(now())
		}
		n := all.current()
		err := n.attemptWithin(ctx, req, timeout, result)
		if err != nil && ctx.Err() != nil {
			return gaveUp(ctx.Err(), all.cause(last))
		}
		if err == nil || !shouldRetry(err) {
			return err
		}
		last = moreUseful(last, err)
		all.failOver(n)
		sleep(ctx, all.pause(failures, err), nil)
	}
}

// learnMembers keeps the nodes up to date, so that the client outlives those that it was configured with.
func (all *nodes) learnMembers() {
	for all.ctx.Err() == nil {
		all.prefetchNames()
		if sleep(all.ctx, membersDelay, nil) {
			all.updateMembers(all.current())
		}
		sleep(all.ctx, membersInterval, all.failedOver)
	}
}

// prefetchNames looks up all host names in the background, so that a failover doesn't depend on DNS.
func (all *nodes) prefetchNames() {
	for _, n := range all.list() {
		if n.name != nil {
			n.name.refresh()
		}
	}
}

func (all *nodes) updateMembers(source *node) {
	var result struct {
		envelope
		Members []struct{ ClientAddress string }
	}
	if source.endpoint.scheme == "unix" || source.attempt(all.ctx, listMembers, &result) != nil {
		return
	}
	for _, n := range all.configured {
		// The members of the wrong cluster would keep the client there after DNS has been corrected.
		if n.name != nil && all.known.isInDoubt() {
			return
		}
	}
	members := append([]*node(nil), all.configured...)
	for _, member := range result.Members[:lesser(len(result.Members), endpointsMax)] {
		at, err := parseEndpoint(member.ClientAddress, source.endpoint)
		// An advertised address must not turn TLS off, expose the token, or point to a local socket.
		at.saysHTTP = source.endpoint.saysHTTP
		if err != nil || at.scheme != source.endpoint.scheme || all.credentials.checkFor(at) != nil || findNode(members, at) != nil {
			continue
		}
		if n := all.reachableMember(at, result.Header.ClusterID); n != nil {
			members = append(members, n)
		}
	}
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, n := range all.members {
		if !contains(members, n) {
			n.pool.disconnect()
		}
	}
	all.members = members
	if !contains(members, all.selected) {
		all.selected = members[0]
	}
}

// reachableMember returns nil for a new member whose address doesn't lead from this host to its cluster.
func (all *nodes) reachableMember(at endpoint, clusterID string) *node {
	if n := findNode(all.list(), at); n != nil && n.clusterID == clusterID {
		return n
	}
	n := newNode(all, at, clusterID)
	defer n.pool.disconnect()
	// An address that this host can't reach must not raise the patience.
	if n.call(all.ctx, listMembers, all.patience.at(now()), &envelope{}) != nil {
		return nil
	}
	return n
}
