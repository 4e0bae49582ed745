package outbox

import (
	"context"
	"database/sql"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/poll"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// schedulePoll bounds how late a message is found that was stored shortly before it is due.
	schedulePoll = poll.Interval

	// standInAfter is how long other instances leave a due message to the relay, which may be of an earlier release.
	standInAfter = time.Second
)

// mover moves the due messages of one outbox from the schedule into the outbox. Every instance runs one.
type mover struct {
	outbox   *Outbox
	isRelay  func() bool
	waiting  int64     // The due message that another instance has left first in the schedule,
	waitedAt time.Time // and since when.
}

func (m *mover) run(ctx context.Context) {
	o := m.outbox
	defer o.table.fronts.watch(o.consumer)()
	watch := o.table.poller.Watch(scheduleSource, o.consumer)
	defer watch.Wake()
	backoff, isStale := minPoll, false
	for ctx.Err() == nil {
		front, nextRead, err := o.table.front(ctx, o.consumer, isStale)
		isStale = false
		moved := 0
		if err == nil && m.shouldMove(front) {
			moved, err = o.moveDue(ctx)
			isStale = moved > 0
			nextRead = time.Now().Add(backoff) // What is due may be reserved, or locked by a cancellation.
			backoff = min(2*backoff, schedulePoll)
		}
		switch {
		case err != nil:
			if ctx.Err() == nil && m.isRelay() {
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
			backoff, isStale = minPoll, sleep(ctx, watch)
		default:
			async.Pause(ctx, time.Until(nextRead))
		}
	}
}

// sleep leaves the schedule to the store's poll, for as long as that works. It reports whether the poll found a message.
func sleep(ctx context.Context, watch *poll.Watch) (found bool) {
	watch.Sleep()
	for {
		select {
		case <-watch.Found():
			return true
		case <-ctx.Done():
			return false
		case <-time.After(schedulePoll):
			if !watch.Asleep() {
				return false
			}
		}
	}
}

// shouldMove prefers the relay's instance, because it publishes a moved message at once.
func (m *mover) shouldMove(f front) bool {
	if f.due.IsZero() || f.due.After(time.Now()) {
		return false
	}
	if m.waiting != f.id {
		m.waiting, m.waitedAt = f.id, time.Now()
	}
	return m.isRelay() || time.Since(m.waitedAt) >= standInAfter
}

// front is the first message in the schedule of an outbox. The zero value stands for an empty schedule.
type front struct {
	id  int64
	due time.Time // By this process's clock.
}

// fronts lets all movers of a store share one poll. It is safe for concurrent use.
type fronts struct {
	mu      sync.Mutex
	movers  map[string]int // By consumer.
	reading chan struct{}  // Guards the fields below. Unlike with a mutex, the wait for it can be cancelled.

	byConsumer map[string]front
	readAt     time.Time
}

func newFronts() fronts { return fronts{movers: map[string]int{}, reading: make(chan struct{}, 1)} }

func (f *fronts) watch(consumer string) (stop func()) {
	add := func(n int) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.movers[consumer] += n
		if f.movers[consumer] == 0 {
			delete(f.movers, consumer)
		}
	}
	add(1)
	return func() { add(-1) }
}

func (f *fronts) consumers() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Collect(maps.Keys(f.movers))
}

// front returns the front of a watched consumer, and when the next poll is due.
func (t *Table) front(ctx context.Context, consumer string, isStale bool) (front, time.Time, error) {
	f := &t.fronts
	select {
	case f.reading <- struct{}{}:
		defer func() { <-f.reading }()
	case <-ctx.Done():
		return front{}, time.Time{}, ctx.Err()
	}
	if isStale || time.Since(f.readAt) >= schedulePoll {
		read, err := t.readFronts(ctx, f.consumers())
		if err != nil {
			return front{}, time.Time{}, err
		}
		f.byConsumer, f.readAt = read, time.Now()
	}
	return f.byConsumer[consumer], f.readAt.Add(schedulePoll), nil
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
