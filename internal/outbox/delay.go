package outbox

import (
	"context"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
)

// This file decides whether an output has a delay, and until when.

const warnNoSchedule = "an output has a delay and goes to the publisher at once, because scheduling needs schema step 4: " +
	"apply the SQL of deduplicator.SchemaFrom and restart (see docs/upgrading.md)"

// PassDelays makes o leave delays to its publisher. It must be called before o is used.
func PassDelays(o *Outbox) { o.passesDelays = true }

func (o *Outbox) schedules() bool { return !o.passesDelays && o.table.hasSchedule }

// delayFields is Watermill's delay as metadata has it. The zero value is no delay.
type delayFields struct{ until, duration string }

func fieldsOf(metadata message.Metadata) delayFields {
	return delayFields{metadata[delay.DelayedUntilKey], metadata[delay.DelayedForKey]}
}

func fieldsFor(d delay.Delay) delayFields {
	blank := &message.Message{Metadata: message.Metadata{}}
	delay.Message(blank, d)
	return fieldsOf(blank.Metadata)
}

func (f delayFields) applyTo(msg *message.Message) {
	envelope.Set(msg, delay.DelayedUntilKey, f.until)
	if f.duration != "" {
		msg.Metadata[delay.DelayedForKey] = f.duration
	}
}

func (f delayFields) due() (time.Time, error) { return time.Parse(time.RFC3339, f.until) }

// delayKey is the private key of delay.WithContext. Watermill's delay publisher reveals it by asking a context for it.
var delayKey = func() any {
	probe := &keyProbe{Context: context.Background()}
	blank := &message.Message{}
	blank.SetContext(probe)
	reader, _ := delay.NewPublisher(nil, delay.PublisherConfig{}) // It cannot fail.
	_ = reader.Publish("", blank)                                 // It refuses a message without a delay.
	return probe.key
}()

type keyProbe struct {
	context.Context
	key any
}

func (p *keyProbe) Value(key any) any {
	p.key = key
	return nil
}

// InputDelay is the delay that a handler's input has. It was meant for that message, so outputs do not inherit it by
// msg.Copy() or through the context. The zero value is no delay.
type InputDelay struct {
	fields    delayFields
	inContext delay.Delay
}

type inputDelayKey struct{}

// DelayOfInput takes an input as it was received, and as the Router's middlewares have passed it on.
func DelayOfInput(received, passed *message.Message) InputDelay {
	inContext, _ := received.Context().Value(delayKey).(delay.Delay)
	return InputDelay{fields: fieldsOf(passed.Metadata), inContext: inContext}
}

// Context returns the context for the input's handler.
func (in InputDelay) Context(ctx context.Context) context.Context {
	if in == (InputDelay{}) {
		return ctx
	}
	return context.WithValue(ctx, inputDelayKey{}, in)
}

func inputDelayOf(ctx context.Context) InputDelay {
	in, _ := ctx.Value(inputDelayKey{}).(InputDelay)
	return in
}

// contextDelay returns the delay of delay.WithContext, unless it is only inherited.
func (o *Outbox) contextDelay(ctx context.Context) (delayFields, bool) {
	d, ok := ctx.Value(delayKey).(delay.Delay)
	if !ok || o.schedules() && !d.IsZero() && d == inputDelayOf(ctx).inContext {
		return delayFields{}, false
	}
	return fieldsFor(d), true
}

// Prepare removes from an output for o the delay that it has inherited, and checks the one that remains. The output
// must own its metadata.
func (in InputDelay) Prepare(o *Outbox, output *message.Message) error {
	fields := fieldsOf(output.Metadata)
	if fields == (delayFields{}) || !o.schedules() {
		return nil
	}
	if fields == in.fields && envelope.Copied(output.Metadata) {
		delete(output.Metadata, delay.DelayedUntilKey)
		delete(output.Metadata, delay.DelayedForKey)
		return nil
	}
	if _, err := fields.due(); err != nil && fields.until != "" {
		return fmt.Errorf("%w: metadata %s is %.50q, and must be a time in RFC 3339: set it with delay.Message",
			errs.ErrInvalidMessage, delay.DelayedUntilKey, fields.until)
	}
	return nil
}

// dueTime returns until when msg must wait in the schedule, or the zero time. It gives msg the publisher's default delay.
func (o *Outbox) dueTime(topic string, msg *message.Message) time.Time {
	if o.passesDelays {
		return time.Time{}
	}
	if o.defaultDelay != nil && o.schedules() && fieldsOf(msg.Metadata) == (delayFields{}) {
		o.applyDefaultDelay(topic, msg)
	}
	due := o.pending(fieldsOf(msg.Metadata))
	if !due.IsZero() && !o.schedules() {
		o.warnOf("Delayed messages are not scheduled", warnNoSchedule)
		return time.Time{}
	}
	return due
}

// pending returns the end of a delay that has not passed, or the zero time.
func (o *Outbox) pending(fields delayFields) time.Time {
	if fields.until == "" {
		return time.Time{}
	}
	due, err := fields.due()
	if err != nil || !due.After(o.table.now()) {
		return time.Time{}
	}
	return due
}

// applyDefaultDelay ignores a generator that fails. The publisher calls it again, and then refuses the message.
func (o *Outbox) applyDefaultDelay(topic string, msg *message.Message) {
	defer func() { _ = recover() }()
	if d, err := o.defaultDelay(delay.DefaultDelayGeneratorParams{Topic: topic, Message: msg}); err == nil {
		fieldsFor(d).applyTo(msg)
	}
}
