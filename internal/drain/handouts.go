package drain

import (
	"context"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

const (
	// ackLag is how long a stop waits for an ack whose message's context does not say when the subscriber has taken it.
	ackLag = 3 * time.Second

	// fewAcks is how many acks a subscriber may get before it must have ended the context of one of their messages. If
	// it has not, its contexts are assumed to outlast the acks. Until then a stop waits for the whole timeout, because a
	// context that never ends looks like the first ack of a slow broker, which an earlier stop would lose.
	fewAcks = 16
)

// handouts are the messages of one subscription that a stop must wait for: those that a handler still has, and those
// whose ack may be on its way to the broker. It belongs to the subscription's goroutine.
//
// Watermill's subscribers end a message's context when they have taken its ack. Other subscribers, and decorators, may
// give it a context that lasts as long as the subscription. So an acked message is never kept, and its context's channel
// is kept only for the timeout.
type handouts struct {
	timeout      time.Duration
	subscription <-chan struct{} // The Done channel of the inner subscription's context.

	running []handed // These were neither acked nor nacked at the last sweep.
	sweepAt int      // The length of running that causes the next sweep.

	acks       []pendingAck // Oldest first.
	acksSeen   int
	isAnyTaken bool
}

// handed is a message that a handler has.
type handed struct {
	msg   *message.Message
	taken <-chan struct{} // The Done channel of the context that the message has arrived with. It may be nil.
}

// pendingAck is the ack of a message whose context had not ended yet.
type pendingAck struct {
	taken  <-chan struct{}
	seenAt time.Time

	// isShared says that the subscription or another message has the same context, which cannot end for one ack.
	isShared bool
}

func (a pendingAck) isTaken() bool { return async.IsClosed(a.taken) }

func (h *handouts) add(m handed) {
	// Do not sweep for each message, because thousands can be running.
	if len(h.running) >= h.sweepAt {
		h.sweep()
		h.sweepAt = 2*len(h.running) + 8
	}
	h.running = append(h.running, m)
}

// sweep forgets the messages that are acked or nacked, and the oldest acks that are taken or have had the timeout.
func (h *handouts) sweep() {
	now := time.Now()
	h.running = slices.DeleteFunc(h.running, func(m handed) bool {
		isAcked := async.IsClosed(m.msg.Acked())
		if isAcked && m.taken != nil {
			h.noteAck(pendingAck{taken: m.taken, seenAt: now, isShared: m.taken == h.subscription})
		}
		return isAcked || async.IsClosed(m.msg.Nacked())
	})
	for len(h.acks) > 0 && (h.acks[0].isTaken() || now.Sub(h.acks[0].seenAt) > h.timeout) {
		h.isAnyTaken = h.isAnyTaken || h.acks[0].isTaken()
		h.acks[0], h.acks = pendingAck{}, h.acks[1:]
	}
}

func (h *handouts) noteAck(ack pendingAck) {
	h.acksSeen++
	switch last := len(h.acks) - 1; {
	case ack.isTaken():
		h.isAnyTaken = true
	case last >= 0 && h.acks[last].taken == ack.taken:
		h.acks[last].seenAt, h.acks[last].isShared = ack.seenAt, true
	default:
		h.acks = append(h.acks, ack)
	}
}

// await waits for the running messages, for a value from idle unless that is nil, and then for the acks. It returns how
// many messages and acks were left at the timeout.
func (h *handouts) await(idle <-chan struct{}) (late int) {
	ctx, cancel := context.WithTimeout(context.Background(), h.timeout)
	defer cancel()
	for _, m := range h.running {
		select {
		case <-m.msg.Acked():
		case <-m.msg.Nacked():
		case <-ctx.Done():
		}
	}
	h.sweep()
	if idle != nil {
		select {
		case <-idle:
		case <-ctx.Done():
		}
	}
	for _, ack := range h.acks {
		select {
		case <-ack.taken:
		case <-time.After(time.Until(ack.seenAt.Add(ackLag))):
		case <-ctx.Done():
		}
	}
	late = len(h.running)
	contextsEnd := h.acksSeen <= fewAcks || h.isAnyTaken || slices.ContainsFunc(h.acks, pendingAck.isTaken)
	for _, ack := range h.acks {
		if ack.isShared || !contextsEnd {
			continue
		}
		select {
		case <-ack.taken:
		case <-ctx.Done():
		}
		if !ack.isTaken() {
			late++
		}
	}
	return late
}
