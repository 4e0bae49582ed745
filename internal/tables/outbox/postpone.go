package outbox

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// This file handles delays that appear after an output was stored: those of the Router's middlewares and publisher
// decorators, and those that were stored without schema step 4, as always up to format 3. Such an output moves from the
// outbox to the schedule.

// notDueError aborts a publish before it reaches the broker, because one of its messages has a delay that has not
// passed. It is no failure: the outbox moves that message to the schedule.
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

// hasLeftSchedule reports whether msg has already waited for its delay: its outbox row was stored after the time in its
// metadata, as the mover's rows are. Such a message must not return to the schedule, where later outputs of its entity
// would overtake it. Comparing its due time with the clock would be unreliable: this process may lag behind the
// database's clock, and format 4 and the first releases of format 5 did not round due times up.
func hasLeftSchedule(h header, msg *message.Message) bool {
	stated, ok := fieldsOf(msg.Metadata).stated()
	return ok && !stated.After(time.UnixMicro(h.stamp))
}

// delayCheck stops the messages to which a publisher decorator has given a delay. It is safe for concurrent use.
//
// The output is postponed as it was before the decorators, so they run again when it is due, and set a new delay. The
// check must then let it pass. It knows such a message by its context or its UUID, since a decorator may replace either.
type delayCheck struct {
	mu     sync.Mutex
	waited map[string]int // Counts, by UUID, the messages that are being published after their delay.
}

type waitedKey struct{ check *delayCheck }

// DelayCheck returns the check that the innermost publisher decorator must make before it publishes. It must be called
// before o is used.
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

// publishDue calls the publisher with messages that are due. If a decorator delays one of them, the error is a
// [notDueError], which does not say which.
func (o *Outbox) publishDue(topic string, messages []*message.Message) error {
	if o.delayCheck == nil {
		// There are no publisher decorators. If there are, the plugin calls FitMetadata after they have run.
		fitted, err := FitMetadata(o, messages)
		if err != nil {
			return err
		}
		return o.publisher.Publish(topic, fitted...)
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
			deleted, err := sqldb.RowsAffected(t.remove.ExecTx(ctx, tx, idArguments(t.db.Dialect, []rowID{id})...))
			if err != nil || deleted == 0 {
				return err
			}
		}
		query, args := t.insertScheduled(o.consumer, []scheduledRow{row}, unreserved)
		_, err := tx.ExecContext(ctx, query, args...)
		return err
	})
}

// postpone moves a delayed output into the schedule, and returns nil if it has left the outbox. In a batch any output
// may be the delayed one, so a batch is refused, and the job tries its outputs one by one.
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

// postponeDelayed postpones the messages to which a middleware has given a delay. That includes messages that wait
// behind another output, because the relay cannot tell an output whose delay ends within this second from one that has
// left the schedule.
//
// Until the change is saved, CancelScheduled cannot find such a message, and a crash loses its delay.
func (h *Handoff) postponeDelayed(ctx context.Context, topic string, d *delivery) {
	for _, it := range d.items {
		if delayed := h.outbox.notDue(topic, it.final); delayed != nil && !h.postpone(ctx, it, delayed) {
			h.queued[it.output.Entity] = true
		}
	}
}

// postpone moves a delayed item into the schedule, and reports whether that succeeded. If not, the relay moves it
// later.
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
