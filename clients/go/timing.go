package roster

import (
	"context"
	"time"

	"roster.invalid/roster/internal/choose"
)

const (
	defaultTimeout = 10 * time.Second
	attemptTimeout = 2 * time.Second
	backoffMin     = 50 * time.Millisecond
	backoffMax     = time.Second
)

func since(t time.Time) time.Duration { return now().Sub(t) }

func withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, defaultTimeout)
}

// sleep waits for the duration, or until wake is ready, which may be nil. It reports whether ctx is still live.
func sleep(ctx context.Context, duration time.Duration, wake <-chan struct{}) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// notify wakes the reader of a channel with a buffer of one.
func notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// attempts counts consecutive failures.
type attempts struct{ failures, timeouts int }

func (a *attempts) add(err error) {
	a.failures++
	if details(err).kind == slow {
		a.timeouts++
	}
}

// backoff returns the delay before the next attempt. Each node is tried once before there is a delay.
func (a *attempts) backoff(nodes int, limit time.Duration) time.Duration {
	if a.failures == 0 || a.failures%nodes != 0 {
		return 0
	}
	half := lesser(backoffMin<<lesser(a.failures/nodes-1, 10), limit) / 2
	return half + time.Duration(choose.Below(int(half)))
}

// patience returns the time to wait for a node. It doubles whenever all nodes have been too slow, because the cause
// is then more likely a slow disk or link than a hung node.
func (a *attempts) patience(nodes int) time.Duration {
	return attemptTimeout << lesser(a.timeouts/nodes, 4)
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
