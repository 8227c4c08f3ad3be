package roster

import (
	"context"
	"time"

	"roster.invalid/roster/internal/choose"
)

const (
	defaultTimeout = 10 * time.Second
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

// backoff returns the delay after some consecutive failures. Each node is tried once before there is a delay.
func backoff(failures, nodes int, limit time.Duration) time.Duration {
	if failures%nodes != 0 {
		return 0
	}
	half := lesser(backoffMin<<lesser(failures/nodes-1, 10), limit) / 2
	return half + randomPart(half)
}

func randomPart(duration time.Duration) time.Duration {
	return time.Duration(choose.Below(int(duration/time.Millisecond)+1)) * time.Millisecond
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
