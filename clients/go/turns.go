package roster

import "sync"

// A larger group needs fewer connections, and a smaller one fewer round trips to start.
const followersPerTurn = 8

// turn lets one follower of a group at a time list, because each concurrent list needs a connection. Followers often
// start together, and those of a stream find together that the cluster has been replaced.
type turn chan struct{}

// turns divides a client's followers into groups.
type turns struct {
	mu        sync.Mutex
	last      turn
	followers int
}

// join returns the turn for a new follower.
func (t *turns) join() turn {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.followers%followersPerTurn == 0 {
		t.last = make(turn, 1)
	}
	t.followers++
	return t.last
}
