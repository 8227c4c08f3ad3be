package roster

import (
	"context"
	"fmt"
	"time"
)

const (
	drainTimeout      = 5 * time.Second
	drainPollInterval = 50 * time.Millisecond
	// The watchers on a hung or cut-off node leave it within this time, and get the change from another node.
	failoverTime = 3 * time.Second
	// A watcher counts as informed once its node has queued the change.
	transitTime = 200 * time.Millisecond
)

// Drain takes the instance out of service, and waits up to 5 s until its watchers know. Call it before the server
// stops listening, with a context that the signal hasn't canceled. After an error, stop anyway.
func (r *Registration) Drain(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	startedAt := now()
	defer r.locked(func() { r.drainTime += since(startedAt) })
	draining := r.submit(Update{Status: StatusDraining})
	if !r.hasRegistered() && !isClosed(r.done) {
		// The cluster has never responded, so waiting would only delay the exit.
		return nil
	}
	revision, err := r.await(ctx, draining)
	if revision != 0 {
		err = r.waitForWatchers(ctx, revision, startedAt)
	}
	if err != nil {
		return fmt.Errorf("cannot confirm the drain of %s: %w", r, err)
	}
	return nil
}

func (r *Registration) waitForWatchers(ctx context.Context, revision int64, startedAt time.Time) error {
	req := rpc("Registry/CountWatchers", object{"key": r.current().Key, "revision": fmt.Sprint(revision)})
	var unconfirmed error
	for {
		var result struct {
			envelope
			Nodes []struct {
				Watchers, Seen int
				Node, Error    string
			}
		}
		if err := r.client.nodes.call(ctx, req, &result, isTemporary); err != nil {
			if unconfirmed != nil && ctx.Err() != nil {
				return gaveUp(ctx.Err(), unconfirmed)
			}
			return err
		}
		unconfirmed = nil
		mayBeWatched := false
		for _, count := range result.Nodes {
			if count.Seen < count.Watchers {
				unconfirmed = fmt.Errorf("only %d of %d watchers on node %s know", count.Seen, count.Watchers, count.Node)
			} else if count.Error != "" && since(startedAt) < failoverTime {
				unconfirmed = fmt.Errorf("cannot count the watchers on node %s: %s", count.Node, count.Error)
			}
			mayBeWatched = mayBeWatched || count.Watchers > 0 || count.Error != ""
		}
		if unconfirmed == nil {
			if mayBeWatched {
				sleep(ctx, transitTime, nil)
			}
			return nil
		}
		sleep(ctx, drainPollInterval, nil)
	}
}
