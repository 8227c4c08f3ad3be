package roster

import (
	"context"
	"errors"
	"sync"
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
	failedOver  chan struct{}
	learning    sync.Once

	mu       sync.Mutex
	members  []*node // The configured nodes, followed by the learned ones. It is replaced, never changed.
	selected *node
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
			notify(all.failedOver)
		}
	}
}

func (all *nodes) disconnect() {
	for _, n := range all.list() {
		n.transport.CloseIdleConnections()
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
	var tried attempts
	var last error
	for {
		n := all.current()
		err := n.call(ctx, req, tried.patience(all.count()), result)
		if err != nil && ctx.Err() != nil {
			return gaveUp(ctx.Err(), all.cause(last))
		}
		if err == nil || !shouldRetry(err) {
			return err
		}
		last = moreUseful(last, err)
		tried.add(err)
		all.failOver(n)
		sleep(ctx, tried.backoff(all.count(), backoffMax), nil)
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
	if source.endpoint.scheme == "unix" || source.call(all.ctx, listMembers, attemptTimeout, &result) != nil {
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
			n.transport.CloseIdleConnections()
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
	defer n.transport.CloseIdleConnections()
	if n.call(all.ctx, listMembers, attemptTimeout, &envelope{}) != nil {
		return nil
	}
	return n
}
