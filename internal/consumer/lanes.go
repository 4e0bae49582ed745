package consumer

import (
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
)

// Once the first message of a lane is done, those that have only waited for it run at once, without a poll. With Groups
// they share transactions, or a busy entity would never catch up.

const (
	// firstLaneRead is how many successors are read at first. It doubles while they succeed.
	firstLaneRead = 8

	// maxFollowers bounds the messages in memory that are not the first of their lane. They get half of the bytes.
	maxFollowers = 4096
)

// successors are the next held messages of a lane, in order.
type successors []heldstore.Message

// findSuccessors reads the messages that follow d, if none of them is in memory.
func (w *worker) findSuccessors(d *delivery) {
	held := d.input.Held
	if held.Entity == "" || d.laneRead == 0 {
		return
	}
	next, err := w.executor.Policy.Store.Held().Lane(w.watchdog.ctx, held.Handler, held.Entity, d.laneRead)
	if err != nil { // Polling finds them.
		return
	}
	waitsForMore := func(m heldstore.Message) bool { return m.Parked || !m.Reason.OutOfTurn() }
	if end := slices.IndexFunc(next, waitsForMore); end >= 0 {
		next = next[:end]
	}
	d.successors = next
}

// fitting returns the leading messages of a lane that may be kept in memory, at least one.
func (h *heldSource) fitting(messages successors) successors {
	bytes, member := h.bytes, h.consumer.executor.Member
	for i, held := range messages {
		bytes += sizeOf(held.Message)
		isFull := h.followers+i > maxFollowers || bytes > maxHeldBytes/2
		if i > 0 && (isFull || !member.RetriesTopic(held.Topic)) {
			return messages[:i]
		}
	}
	return messages
}
