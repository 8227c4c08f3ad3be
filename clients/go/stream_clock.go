package roster

import "time"

const (
	// A stream has only one request for shared progress.
	clockSeq = 1
	// The node subtracts this share of the elapsed time, so the bound on the age grows with the stream's life.
	driftDivisor = 500
	lagMax       = time.Second
	// A clock is late after this many idle messages in a row that exceed lagMax.
	lateMessagesMin = 3
)

// streamClock derives the age of views from the messages of a shared stream. A message can't have been sent before
// the stream's request plus the time that the node has measured since it received that request.
type streamClock struct {
	requestedAt  time.Time // No later than the time at which the request was sent.
	lateMessages int
	lateSince    time.Time // Zero unless a new stream would give a lower bound on the age.
}

// read returns a time at which the position of a message was current, or zero if there is no bound.
func (c *streamClock) read(message *event, receivedAt time.Time) time.Time {
	elapsed, err := time.ParseDuration(message.Clock.Elapsed)
	if err != nil || message.Clock.Seq != clockSeq || c.requestedAt.IsZero() {
		return time.Time{}
	}
	sentAt := c.requestedAt.Add(elapsed)
	if sentAt.After(receivedAt) {
		// The client's clock has stood still, as in a paused virtual machine, so it would hide the time in transit.
		if c.lateSince.IsZero() {
			c.lateSince = receivedAt
		}
		return time.Time{}
	}
	// Changes may be late because of their size, but the drift also affects a stream that is never idle.
	if receivedAt.Sub(sentAt) <= lagMax {
		c.lateMessages, c.lateSince = 0, time.Time{}
	} else if len(message.WatchIDs) > 0 || elapsed/driftDivisor > lagMax {
		if c.lateMessages++; c.lateMessages == lateMessagesMin {
			c.lateSince = receivedAt
		}
	}
	age, err := time.ParseDuration(message.Header.Age)
	if err != nil {
		return time.Time{}
	}
	return sentAt.Add(-age)
}
