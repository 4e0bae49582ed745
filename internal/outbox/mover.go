package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/poll"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// schedulePoll bounds how late a message is found that was stored shortly before it is due.
const schedulePoll = poll.Interval

// mover moves the due messages of one outbox from the schedule into the outbox. Every instance runs one.
type mover struct {
	outbox  *Outbox
	isRelay func() bool
	standIn standIn
}

func (m *mover) run(ctx context.Context) {
	o := m.outbox
	watch := o.table.jobs.Poller.Watch(scheduleSource, o.consumer)
	defer watch.Wake()
	for backoff := minPoll; ctx.Err() == nil; {
		fronts, err := o.table.readFronts(ctx, []string{o.consumer})
		front, nextRead := fronts[o.consumer], time.Now().Add(schedulePoll)
		moved := 0
		if err == nil && m.shouldMove(front) {
			moved, err = o.moveDue(ctx)
			nextRead = time.Now().Add(backoff) // What is due may be reserved, or locked by a cancellation.
			backoff = min(2*backoff, schedulePoll)
		}
		switch {
		case err != nil:
			if ctx.Err() == nil && m.isRelay() && !membership.IsOutage(ctx, o.member.Load()) { // The relay logs an outage.
				o.log.error("Can't move scheduled messages to the outbox", err)
			}
			async.Pause(ctx, errorPause)
		case moved > 0:
			backoff = minPoll
			async.Pause(ctx, minPoll)
		case front.due.After(time.Now()) && front.due.Before(nextRead):
			backoff = minPoll
			async.Pause(ctx, time.Until(front.due))
		case front.due.IsZero() || time.Until(front.due) > scheduleHorizon:
			backoff = minPoll
			awaitPoll(ctx, watch)
		default:
			async.Pause(ctx, time.Until(nextRead))
		}
	}
}

// awaitPoll leaves the schedule to the store's poll, until that finds a message or stops working.
func awaitPoll(ctx context.Context, watch *poll.Watch) {
	watch.Sleep()
	for {
		select {
		case <-watch.Found():
			return
		case <-ctx.Done():
			return
		case <-time.After(schedulePoll):
			if !watch.Asleep() {
				return
			}
		}
	}
}

// shouldMove prefers the relay's instance, because it publishes a moved message at once.
func (m *mover) shouldMove(f front) bool {
	isDue := !f.due.IsZero() && !f.due.After(time.Now())
	return isDue && (m.isRelay() || m.standIn.isNeededFor(f))
}

// front is the first message in the schedule of an outbox. The zero value stands for an empty schedule.
type front struct {
	id  int64
	due time.Time // By this process's clock.
}

// readFronts reads the first index entry of each consumer, however many messages are scheduled.
func (t *Table) readFronts(ctx context.Context, consumers []string) (map[string]front, error) {
	dialect := t.db.Dialect
	first := func(column string) string {
		return "(SELECT " + column + " FROM {scheduled_messages} s" + dialect.IndexHint("scheduled_messages_due") +
			" WHERE s.consumer_name = r.k ORDER BY s.consumer_name, s.due_at, s.id" + t.limit(1) + ")"
	}
	keys := make([]sqldb.Row, len(consumers))
	for i, consumer := range consumers {
		keys[i].Key = consumer
	}
	read := map[string]front{}
	err := t.read(ctx, func(rows *sql.Rows) error {
		var consumer string
		var id, overdue sql.NullInt64
		err := rows.Scan(&consumer, &id, &overdue)
		if err == nil && id.Valid {
			wait := min(-overdue.Int64, time.Hour.Microseconds()) // A Duration ends at 292 years.
			read[consumer] = front{id.Int64, time.Now().Add(time.Duration(wait) * time.Microsecond)}
		}
		return err
	}, "SELECT r.k, "+first("s.id")+", "+first(dialect.Age("s.due_at"))+" FROM "+dialect.From(), dialect.Rows(keys))
	return read, err
}

// scheduleHorizon is how long before a message is due its mover wakes, to learn the exact time.
const scheduleHorizon = 2 * poll.Interval

// scheduleSource finds the consumers whose first scheduled message is due within scheduleHorizon.
var scheduleSource = &poll.Source{Name: "schedule", From: func(d sqldb.Dialect, consumers []string) (string, []any) {
	first := "SELECT s.due_at FROM {scheduled_messages} s" + d.IndexHint("scheduled_messages_due") +
		" WHERE s.consumer_name = r.k ORDER BY s.consumer_name, s.due_at, s.id LIMIT 1"
	return poll.Where(d, consumers, "("+first+") <= "+d.FromNow(scheduleHorizon))
}}
