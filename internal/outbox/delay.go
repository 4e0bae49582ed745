package outbox

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
)

// This file decides whether an output has a delay, and until when.

const warnNoSchedule = "an output has a delay and goes to the publisher at once, because scheduling needs schema step 4: " +
	"apply the SQL of deduplicator.SchemaFrom and restart (see docs/operations/upgrading.md)"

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

func (f delayFields) stated() (time.Time, error) { return time.Parse(time.RFC3339, f.until) }

// due returns the earliest time that cannot be before the one that the user gave. Watermill cuts the fraction off that
// time, so a time without a fraction stands for the end of its second. The exception is a delay that was over when it
// was made, such as delay.For(0), which Watermill's duration reveals.
func (f delayFields) due() (time.Time, error) {
	stated, err := f.stated()
	duration, durationErr := time.ParseDuration(f.duration)
	isExact, wasOver := strings.ContainsAny(f.until, ".,"), durationErr == nil && duration <= 0
	if err != nil || isExact || wasOver {
		return stated, err
	}
	return stated.Add(time.Second), nil
}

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
	uuid      string
	fields    delayFields
	inContext delay.Delay
}

// InputDelays has an element for each input of one call of a handler, also for those without a delay.
type InputDelays []InputDelay

type inputDelayKey struct{}

// DelayOfInput takes an input as it was received, and as the Router's middlewares have passed it on.
func DelayOfInput(received, passed *message.Message) InputDelay {
	inContext, _ := received.Context().Value(delayKey).(delay.Delay)
	return InputDelay{uuid: passed.UUID, fields: fieldsOf(passed.Metadata), inContext: inContext}
}

// IsSet reports whether the input has a delay.
func (in InputDelay) IsSet() bool { return in.fields != delayFields{} || !in.inContext.IsZero() }

// Context returns the context for the inputs' handler.
func (ins InputDelays) Context(ctx context.Context) context.Context {
	if !slices.ContainsFunc(ins, InputDelay.IsSet) {
		return ctx
	}
	return context.WithValue(ctx, inputDelayKey{}, slices.Clone(ins)) // The copy keeps ins from escaping to the heap.
}

// inputDelaysOf returns the input delays of the first context that has any.
func inputDelaysOf(contexts ...context.Context) InputDelays {
	for _, ctx := range contexts {
		if ins, ok := ctx.Value(inputDelayKey{}).(InputDelays); ok {
			return ins
		}
	}
	return nil
}

func (ins InputDelays) haveInContext(d delay.Delay) bool {
	return !d.IsZero() && slices.ContainsFunc(ins, func(in InputDelay) bool { return in.inContext == d })
}

// passedOnTo reports whether the delay in the metadata of output is that of the input from which it was copied. The
// UUID tells which input that is. If the handler has replaced the UUID, it can be any.
func (ins InputDelays) passedOnTo(output *message.Message) bool {
	if !envelope.Copied(output.Metadata) {
		return false
	}
	fields := fieldsOf(output.Metadata)
	keptUUID := slices.ContainsFunc(ins, func(in InputDelay) bool { return in.uuid == output.UUID })
	return slices.ContainsFunc(ins, func(in InputDelay) bool {
		return in.fields == fields && (!keptUUID || in.uuid == output.UUID)
	})
}

// contextDelay returns the delay of delay.WithContext, unless it is only inherited.
func (o *Outbox) contextDelay(ctx context.Context) (delayFields, bool) {
	d, ok := ctx.Value(delayKey).(delay.Delay)
	if !ok || o.schedules() && inputDelaysOf(ctx).haveInContext(d) {
		return delayFields{}, false
	}
	return fieldsFor(d), true
}

// saveContextDelay gives msg the delay of ctx, unless its metadata has one.
func (o *Outbox) saveContextDelay(ctx context.Context, msg *message.Message) {
	if fields, ok := o.contextDelay(ctx); ok && fieldsOf(msg.Metadata).until == "" {
		fields.applyTo(msg)
	}
}

// Prepare removes from an output for o the delay that it has inherited, and checks the one that remains. The output
// must own its metadata.
func (ins InputDelays) Prepare(o *Outbox, output *message.Message) error {
	fields := fieldsOf(output.Metadata)
	if fields == (delayFields{}) || !o.schedules() {
		return nil
	}
	if ins.passedOnTo(output) {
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

// IsDelayed reports whether the metadata of msg has a delay that has not passed.
func IsDelayed(msg *message.Message) bool {
	fields := fieldsOf(msg.Metadata)
	if fields.until == "" {
		return false
	}
	stated, err := fields.stated()
	return err == nil && time.Until(stated) > 0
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
