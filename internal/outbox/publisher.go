package outbox

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// keyStamper is a publisher that gives messages their partition key.
type keyStamper interface {
	StampKey(topic string, msg *message.Message) error
}

// Stamps reports whether publisher itself, not one that it decorates, gives messages their partition key.
func Stamps(publisher message.Publisher) bool {
	_, ok := publisher.(keyStamper)
	return ok
}

// StampKey lets publisher, or one that it decorates, give msg its partition key. The key decides the order, so it must
// be known when the message is stored.
func StampKey(publisher message.Publisher, topic string, msg *message.Message) error {
	for inner := range routerbind.Publishers(publisher) {
		if stamper, ok := inner.(keyStamper); ok {
			return stamper.StampKey(topic, msg)
		}
	}
	return nil
}

// refusalError is a failed publish. Unlike the publisher's own error, its text is bounded and cannot panic.
type refusalError struct {
	text    string
	cause   error
	invalid bool // The publisher blames a message, not the topic or the broker.

	accepted []bool // By message, if the broker is known to have a part of the call.

	delay *notDueError // Set if the call was stopped because one of its messages must be postponed.
}

func (e *refusalError) hasAccepted(index int) bool {
	return index < len(e.accepted) && e.accepted[index]
}

func (e *refusalError) Error() string { return e.text }
func (e *refusalError) Unwrap() error { return e.cause }

func newRefusal(err error) *refusalError {
	return &refusalError{
		text:    text.Cut(err.Error()),
		cause:   err,
		invalid: errors.Is(err, errs.ErrInvalidMessage),
	}
}

// publish calls the publisher. A panic, also one in a method of its error, counts as a refusal.
func (o *Outbox) publish(topic string, messages []*message.Message) (refusal *refusalError) {
	defer func() {
		if value := recover(); value != nil {
			refusal = newRefusal(fmt.Errorf("publisher panicked: %v", value))
		}
	}()
	if delayed, err := o.publishDue(topic, messages); err != nil {
		refusal = newRefusal(err)
		refusal.delay = delayed
		refusal.accepted = acceptedPart(o.publisher, messages, err)
		return refusal
	}
	return nil
}

// clone copies msg with its payload, which a middleware or a publisher may encrypt in place.
func clone(ctx context.Context, msg *message.Message) *message.Message {
	own := msg.Copy()
	own.Payload = bytes.Clone(msg.Payload)
	own.SetContext(ctx)
	return own
}
