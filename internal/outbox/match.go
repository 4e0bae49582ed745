package outbox

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// delivery relates what the Router publishes to the stored outputs of a handoff.
type delivery struct {
	items   []*item
	dropped []Output // Missing without a replacement. The relay publishes them.
	merged  []Output // Missing because fewer, new messages replace them.
}

// item is one message that the Router publishes.
type item struct {
	output    Output
	final     *message.Message // As the middlewares returned it.
	added     bool             // It has no row: the middlewares returned more messages than the handler.
	unsaved   bool             // The table does not have it in its final form.
	published bool
}

// match pairs messages with outputs: by their context, then by UUID, and what remains by position.
func (h *Handoff) match(topic string, messages []*message.Message) *delivery {
	d := &delivery{items: make([]*item, len(messages))}
	taken := make([]bool, len(h.outputs))
	pairBy := func(indexOf func(*message.Message) (int, bool)) (pairs int) {
		for i, msg := range messages {
			if d.items[i] != nil {
				continue
			}
			if index, ok := indexOf(msg); ok && !taken[index] {
				taken[index], d.items[i] = true, h.newItem(h.outputs[index], msg)
				pairs++
			}
		}
		return pairs
	}
	byUUID := make(map[string]int, len(h.outputs))
	for i, out := range slices.Backward(h.outputs) {
		byUUID[out.Message.UUID] = i
	}

	pairBy(func(msg *message.Message) (int, bool) {
		index, ok := msg.Context().Value(outputKey{h}).(int)
		return index, ok
	})
	pairBy(func(msg *message.Message) (int, bool) {
		index, ok := byUUID[msg.UUID]
		return index, ok
	})
	replacements := pairBy(func(msg *message.Message) (int, bool) {
		_, isDuplicate := byUUID[msg.UUID]
		index := slices.Index(taken, false)
		return index, index >= 0 && !isDuplicate
	})

	// An added message without a partition key stays in order with the message before it.
	entity := h.outputs[0].Entity
	for i, msg := range messages {
		if d.items[i] == nil {
			h.outbox.saveContext(msg.Context(), msg)
			out := Output{Entity: cmp.Or(msg.Metadata[envelope.PartitionKey], entity), Topic: topic, Message: msg}
			d.items[i] = &item{output: out, final: msg, added: true, unsaved: true}
		}
		entity = d.items[i].output.Entity
	}
	for i, out := range h.outputs {
		switch {
		case taken[i]:
		case replacements > 0:
			d.merged = append(d.merged, out)
		default:
			d.dropped = append(d.dropped, out)
		}
	}
	return d
}

func (h *Handoff) newItem(out Output, final *message.Message) *item {
	h.outbox.saveContext(final.Context(), final)
	return &item{output: out, final: final, unsaved: !sameContent(out.Message, final)}
}

// sameContent treats an empty field like a missing one: Watermill's CorrelationID adds one to every output.
func sameContent(a, b *message.Message) bool {
	samePayload := bytes.Equal(a.Payload, b.Payload) && (a.Payload == nil) == (b.Payload == nil)
	return a.UUID == b.UUID && samePayload && hasFields(a.Metadata, b.Metadata) && hasFields(b.Metadata, a.Metadata)
}

func hasFields(metadata, fields message.Metadata) bool {
	for field, value := range fields {
		if metadata[field] != value {
			return false
		}
	}
	return true
}
