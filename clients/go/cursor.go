package roster

import "time"

// cursor tracks how far the messages of one watch have got. The selected instances are the same at all positions from
// changed to position.
type cursor struct {
	changed    position // The end of the last step, or the start of the watch.
	position   position
	receivedAt time.Time // The time at which position arrived.
	isInStep   bool
}

func newCursor(at position, receivedAt time.Time) cursor {
	return cursor{changed: at, position: at, receivedAt: receivedAt}
}

func (c *cursor) advance(message *event, receivedAt time.Time) {
	if message.isStep() {
		c.isInStep = message.More
	}
	if c.isInStep || message.Position == nil {
		return
	}
	c.position, c.receivedAt = *message.Position, receivedAt
	if message.isStep() {
		c.changed = c.position
	}
}

// isAlignedWith reports whether two watches of one selector have reached the same instances, so that a follower can
// change from one to the other without missing a change or seeing one twice.
func (c *cursor) isAlignedWith(other *cursor) bool {
	overlaps := c.position.hasReached(other.changed) && other.position.hasReached(c.changed)
	return overlaps && !c.isInStep && !other.isInStep
}
