package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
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
	return context.WithValue(ctx, inputDelayKey{}, slices.Clone(ins)) // So ins stays on the stack of the usual call.
}

// inputDelaysOf returns those of the first context that has any.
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

// This file handles delays that appear after an output was stored: those of the Router's middlewares and publisher
// decorators, and those that an earlier release has stored. Such an output moves from the outbox to the schedule.

// notDueError stops a call of the publisher that has a message with a delay.
type notDueError struct {
	fields delayFields
	due    time.Time
}

func (e *notDueError) Error() string {
	return "a message of this call is delayed until " + e.fields.until
}

// notDue returns the delay for which a call was stopped, or nil.
func (e *refusalError) notDue() *notDueError {
	if e == nil {
		return nil
	}
	delayed, _ := errors.AsType[*notDueError](e.cause)
	return delayed
}

// notDue returns the delay for which msg must be postponed, or nil.
func (o *Outbox) notDue(topic string, msg *message.Message) *notDueError {
	if due := o.dueTime(topic, msg); !due.IsZero() {
		return &notDueError{fieldsOf(msg.Metadata), due}
	}
	return nil
}

// hasLeftSchedule reports whether the row of msg was stored after the time that its delay states, as the mover does.
// Such a message must not return to the schedule, where later outputs of its entity would overtake it. Its due time
// would not tell: this process may lag behind the database's clock, and earlier releases did not round that time up.
func hasLeftSchedule(h header, msg *message.Message) bool {
	fields := fieldsOf(msg.Metadata)
	if fields.until == "" {
		return false
	}
	stated, err := fields.stated()
	return err == nil && !stated.After(time.UnixMicro(h.stamp))
}

// delayCheck stops what a publisher decorator has delayed. It is safe for concurrent use.
//
// The output is postponed as it was before the decorators, so they run again when it is due, and set a new delay. The
// check must then let it pass. It knows such a message by its context or its UUID, since a decorator may replace either.
type delayCheck struct {
	mu     sync.Mutex
	waited map[string]int // By UUID, the running calls with a message whose delay has passed.
}

type waitedKey struct{ delayCheck *delayCheck }

// DelayCheck returns the check that the innermost publisher decorator must make before it publishes. It must be called before
// o is used.
func DelayCheck(o *Outbox) func([]*message.Message) error {
	o.delayCheck = &delayCheck{waited: map[string]int{}}
	return func(messages []*message.Message) error {
		if !o.schedules() {
			return nil
		}
		for _, msg := range messages {
			fields := fieldsOf(msg.Metadata)
			if fields.until == "" {
				fields, _ = o.contextDelay(msg.Context())
			}
			if due := o.pending(fields); !due.IsZero() && !o.delayCheck.hasWaited(msg) {
				return &notDueError{fields, due}
			}
		}
		return nil
	}
}

func (c *delayCheck) hasWaited(msg *message.Message) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.waited[msg.UUID] > 0 || msg.Context().Value(waitedKey{c}) != nil
}

func (c *delayCheck) count(uuids []string, change int) {
	if len(uuids) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, uuid := range uuids {
		c.waited[uuid] += change
		if c.waited[uuid] == 0 {
			delete(c.waited, uuid)
		}
	}
}

// publishDue calls the publisher with messages that are due. If the delay check stops the call, the error is a [notDueError]
// for any of the messages.
func (o *Outbox) publishDue(topic string, messages []*message.Message) error {
	if o.delayCheck == nil {
		return o.publisher.Publish(topic, FitMetadata(o, topic, messages)...) // With a delay check, the plugin fits them.
	}
	var waited []string
	for _, msg := range messages {
		if fieldsOf(msg.Metadata).until != "" {
			waited = append(waited, msg.UUID)
			msg.SetContext(context.WithValue(msg.Context(), waitedKey{o.delayCheck}, true))
		}
	}
	o.delayCheck.count(waited, 1)
	defer o.delayCheck.count(waited, -1)
	err := o.publisher.Publish(topic, messages...)
	if _, isDelayed := errors.AsType[*notDueError](err); isDelayed && len(waited) == len(messages) {
		return errors.New("a publisher decorator delays a message again, and replaces both its UUID and its context: " +
			"keep one of them")
	}
	return err
}

// postpone puts msg into the schedule. Unless id is zero, msg replaces that stored output, and nothing happens if the
// output is gone. The entity is encoded already.
func (o *Outbox) postpone(ctx context.Context, id rowID, entity, topic string, msg *message.Message, e *notDueError) error {
	t, msg := o.table, msg.Copy()
	e.fields.applyTo(msg)
	row := t.newScheduledRow(entity, topic, msg, e.due)
	return t.transact(context.WithoutCancel(ctx), writeTimeout, func(ctx context.Context, tx *sql.Tx) error {
		if id != (rowID{}) {
			result, err := t.remove.ExecTx(ctx, tx, idArguments(t.db.Dialect, []rowID{id})...)
			if err != nil {
				return err
			}
			if deleted, err := result.RowsAffected(); err != nil || deleted == 0 {
				return err
			}
		}
		query, args := t.insertScheduled(o.consumer, []scheduledRow{row}, unreserved)
		_, err := tx.ExecContext(ctx, query, args...)
		return err
	})
}

// postpone takes the delay of any of a call's outputs, and returns nil if they have left the outbox. It refuses a batch,
// so that the job tries its outputs one by one.
func (j *job) postpone(ctx context.Context, outputs []header, e *notDueError) *refusalError {
	if len(outputs) > 1 {
		return newRefusal(e)
	}
	h := outputs[0]
	msg, err := j.contents[h.id()].decode()
	if err == nil {
		err = j.outbox.postpone(ctx, h.id(), h.entity, h.topic, msg, e)
	}
	if err != nil {
		return newRefusal(err)
	}
	j.relay.failures.end(h, nil)
	return nil
}

// postponeDelayed postpones the messages to which a middleware has given a delay. That includes those that must queue,
// because the relay cannot tell an output whose delay ends within this second from one that has left the schedule.
func (h *Handoff) postponeDelayed(ctx context.Context, topic string, d *delivery) {
	for _, it := range d.items {
		if delayed := h.outbox.notDue(topic, it.final); delayed != nil && !h.postpone(ctx, it, delayed) {
			h.queued[it.output.Entity] = true
		}
	}
}

// postpone reports whether the item has left the outbox. Otherwise the relay postpones it.
func (h *Handoff) postpone(ctx context.Context, it *item, e *notDueError) bool {
	out := it.output
	it.published = h.outbox.postpone(ctx, out.id(), sqldb.EncodeKey(out.Entity), out.Topic, it.final, e) == nil
	return it.published
}

// publishUnstored publishes or schedules a message that only middlewares have produced.
func (o *Outbox) publishUnstored(topic string, msg *message.Message) error {
	ctx := msg.Context()
	own := clone(ctx, msg)
	o.saveContextDelay(ctx, own)
	delayed := o.notDue(topic, own)
	if delayed == nil {
		err := o.publishDue(topic, []*message.Message{own})
		if !errors.As(err, &delayed) {
			return err
		}
	}
	own = msg.Copy()
	o.saveContext(ctx, own)
	return o.postpone(ctx, rowID{}, sqldb.EncodeKey(own.Metadata[envelope.PartitionKey]), topic, own, delayed)
}
