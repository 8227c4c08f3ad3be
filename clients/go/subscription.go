package roster

import (
	"context"
	"encoding/json"
	"time"
)

// A stream stops reading while a follower has this many unread messages.
const unreadMessagesMax = 16

// subscription is the sequence of messages for one follower, which outlasts the streams that carry it. The
// multiplexer's mutex guards the fields after wake.
type subscription struct {
	selector  json.RawMessage
	hasListed bool // Set unless the follower resumes after a failure.
	wake      chan struct{}

	startedAt   time.Time // The start of the wait for a stream, and then of that for its first message.
	start       cursor
	current     *sharedWatch // Nil until a stream has been opened, and after the end.
	replacement *sharedWatch // Takes over once it is aligned with current.
	unread      []*event
	err         error // Set at the end.
}

// watch passes the messages after a position to receive, until that fails or the node is silent for too long.
func (m *multiplexer) watch(ctx context.Context, selector object, start cursor, hasListed bool, receive func(*event) error) error {
	encoded, err := json.Marshal(selector)
	if err != nil {
		return err
	}
	sub := &subscription{selector: encoded, hasListed: hasListed, startedAt: now(), wake: make(chan struct{}, 1), start: start}
	m.subscribe(sub)
	defer m.unsubscribe(sub)
	for ctx.Err() == nil {
		messages, aliveAt, failure := m.take(sub)
		for _, message := range messages {
			if err := receive(message); err != nil {
				return err
			}
		}
		limit := m.node.all.patience.forWait(aliveAt, now())
		remaining := limit - since(aliveAt)
		switch {
		case failure != nil:
			return failure
		case len(messages) == 0 && remaining <= 0:
			m.node.all.patience.onTimeout(now())
			return m.node.giveUp(limit)
		}
		sleep(ctx, remaining, sub.wake)
	}
	return ctx.Err()
}

// take returns the unread messages, the time of the last sign of life, and the error that follows the messages.
func (m *multiplexer) take(sub *subscription) (messages []*event, aliveAt time.Time, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	messages, sub.unread = sub.unread, nil
	if len(messages) >= unreadMessagesMax {
		m.hasRoom.Broadcast()
	}
	w := sub.current
	if w == nil || w.stream.isBlocked {
		return messages, now(), sub.err
	}
	// Any byte of the stream counts, because a message may wait behind the large ones of other watches. But the
	// progress of others doesn't excuse a watch that has never opened.
	if w.isOpen || !w.stream.isIdle {
		return messages, *w.stream.readAt.Load(), sub.err
	}
	return messages, sub.startedAt, sub.err
}

// size returns the part of streamSizeMax that the subscription takes.
func (sub *subscription) size() int { return 1 + len(sub.selector)/selectorUnitBytes }

// handOver changes to the replacement if that is invisible to the follower. Until then, the old watch keeps
// delivering, so a replacement that is slow or fails delays no change.
func (sub *subscription) handOver() {
	if next := sub.replacement; next != nil && next.isOpen && next.isAlignedWith(&sub.current.cursor) {
		sub.current.release()
		sub.current, sub.replacement = next, nil
	}
}

func (sub *subscription) abandonReplacement() {
	if sub.replacement != nil {
		sub.replacement.release()
		sub.replacement = nil
	}
}

func (sub *subscription) end(err error) {
	sub.abandonReplacement()
	if sub.current != nil {
		sub.current.release()
	}
	sub.current, sub.err = nil, err
	notify(sub.wake)
}
