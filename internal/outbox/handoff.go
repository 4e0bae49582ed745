package outbox

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Handoff carries the committed outputs of one message through the Router. A nil Handoff is valid and empty.
type Handoff struct {
	outbox    *Outbox
	outputs   []Output
	published bool // Guarded by the outbox's mutex.
}

// Handoff returns one handoff for each message of a committed transaction.
func (o *Outbox) Handoff(ctx context.Context, perMessage [][]Output) []*Handoff {
	handoffs := make([]*Handoff, len(perMessage))
	owner := map[string]*Handoff{}
	for i, outputs := range perMessage {
		h := &Handoff{outbox: o}
		for _, out := range outputs {
			switch {
			case !out.First:
			case out.Entity != "" && owner[out.Entity] != nil && owner[out.Entity] != h:
				o.Release(ctx, out)
			default:
				owner[out.Entity], handoffs[i] = h, h
				h.outputs = append(h.outputs, out)
				out.Message.SetContext(context.WithValue(out.Message.Context(), handoffKey{}, h))
			}
		}
	}
	return handoffs
}

type handoffKey struct{}

// Messages returns what the handler returns to the Router's middlewares.
func (h *Handoff) Messages() []*message.Message {
	if h == nil {
		return nil
	}
	var messages []*message.Message
	for _, out := range h.outputs {
		messages = append(messages, out.Message)
	}
	return messages
}

// Finish leaves what was not published to the relay.
func (h *Handoff) Finish(ctx context.Context) {
	if h == nil {
		return
	}
	h.outbox.mu.Lock()
	published := h.published
	h.outbox.mu.Unlock()
	if published {
		h.outbox.Sent(ctx, h.outputs...)
	} else {
		h.outbox.Release(ctx, h.outputs...)
	}
}

// Intercept returns the publisher that the Router must use for the handler.
func (o *Outbox) Intercept() message.Publisher { return interceptor{o.publisher, o} }

type interceptor struct {
	message.Publisher
	outbox *Outbox
}

func (p interceptor) Publish(topic string, messages ...*message.Message) error {
	if err := p.Publisher.Publish(topic, messages...); err != nil {
		return err
	}
	p.outbox.mu.Lock()
	defer p.outbox.mu.Unlock()
	for _, msg := range messages {
		if h, ok := msg.Context().Value(handoffKey{}).(*Handoff); ok {
			h.published = true
		}
	}
	return nil
}
