package operate

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// cancelScheduled deletes a scheduled message before it is published.
const cancelScheduled Action = "cancel"

const cancelConsequence = "It is deleted and never published. The effect of the message that scheduled it stays."

var errNotScheduled = fmt.Errorf("%w: no message with that UUID is scheduled; it may be published or cancelled already", ErrRefused)

// scheduleFilter selects scheduled messages. The zero value selects all.
type scheduleFilter struct {
	Handler, Topic, Entity, UUID string
	Late                         bool
}

// scheduledMessage is a message that waits for its due time.
type scheduledMessage struct {
	UUID     string    `json:"uuid"`
	Handler  string    `json:"handler"`
	Topic    string    `json:"topic"`
	Entity   string    `json:"entity"`
	StoredAt time.Time `json:"stored_at"`
	DueAt    time.Time `json:"due_at"`
	Late     bool      `json:"late"`
}

// State says how long the message still waits, or how late it is.
func (m scheduledMessage) State(now time.Time) string {
	const day = 24 * time.Hour
	wait := m.DueAt.Sub(now).Round(time.Second)
	switch {
	case m.Late:
		return "late by " + (-wait).String()
	case wait <= 0:
		return "due"
	case wait >= 2*day:
		return "in " + count(int(m.DueAt.Unix()-now.Unix())/int(day.Seconds()), "day")
	default:
		return "in " + wait.String()
	}
}

func lateCondition(d sqldb.Dialect) string { return "due_at <= " + d.FromNow(-outbox.LateAfter) }

// from returns the FROM and WHERE clauses for one handler.
func (f scheduleFilter) from(d sqldb.Dialect, handler string) (clauses string, args []any) {
	clauses = " FROM {scheduled_messages}"
	if f.UUID == "" {
		clauses += d.IndexHint("scheduled_messages_due")
	}
	clauses, args = clauses+" WHERE consumer_name = ?", []any{handler}
	for _, c := range []field{{"topic", f.Topic}, {"entity", key(f.Entity)}, {"message_key", key(f.UUID)}} {
		if c.Value != "" {
			clauses, args = clauses+" AND "+c.Name+" = ?", append(args, c.Value)
		}
	}
	if f.Late {
		clauses += " AND " + lateCondition(d)
	}
	return clauses, args
}

// handlers returns the stored names to look under. It seeks from name to name, whatever the size of the table.
func (f scheduleFilter) handlers(ctx context.Context, store *deduplicator.Store) ([]string, error) {
	switch {
	case !outbox.HasSchedule(store):
		return nil, nil
	case f.Handler != "":
		return []string{key(f.Handler)}, nil
	}
	const query = "SELECT consumer_name FROM {scheduled_messages} WHERE consumer_name >= ? ORDER BY consumer_name LIMIT 1"
	var all []string
	for from := ""; ; from = successor(all[len(all)-1]) {
		next, err := seek(ctx, store.Database(), column[string], query, from)
		if err != nil || len(next) == 0 {
			return all, err
		}
		all = append(all, next[0])
	}
}

// list returns the messages that are due first.
func (f scheduleFilter) list(ctx context.Context, store *deduplicator.Store, limit int) ([]scheduledMessage, error) {
	handlers, err := f.handlers(ctx, store)
	if err != nil {
		return nil, err
	}
	db := store.Database()
	columns := "SELECT message_key, consumer_name, topic, entity, " + db.Dialect.Epoch("stored_at") + ", " +
		db.Dialect.Epoch("due_at") + ", " + lateCondition(db.Dialect)
	var all []scheduledMessage
	for _, handler := range handlers {
		from, args := f.from(db.Dialect, handler)
		first, err := seek(ctx, db, func(scan scanFunc) (m scheduledMessage, err error) {
			var stored, due int64
			err = scan(&m.UUID, &m.Handler, &m.Topic, &m.Entity, &stored, &due, &m.Late)
			m.StoredAt, m.DueAt = when(stored), time.UnixMicro(due).UTC().Round(time.Millisecond)
			return m, err
		}, columns+from+" ORDER BY due_at, id LIMIT ?", append(args, limit)...)
		if err != nil {
			return nil, err
		}
		all = append(all, first...)
	}
	slices.SortStableFunc(all, func(a, b scheduledMessage) int { return a.DueAt.Compare(b.DueAt) })
	return all[:min(len(all), limit)], nil
}

// count counts each handler's messages up to limit.
func (f scheduleFilter) count(ctx context.Context, store *deduplicator.Store, limit int) (all tally, _ error) {
	handlers, err := f.handlers(ctx, store)
	if err != nil {
		return all, err
	}
	for _, handler := range handlers {
		from, args := f.from(store.Database().Dialect, handler)
		counts, err := seek(ctx, store.Database(), column[int],
			"SELECT COUNT(*) FROM (SELECT id"+from+" LIMIT ?) AS n", append(args, limit+1)...)
		if err != nil {
			return all, err
		}
		all = all.plus(upTo(limit, counts[0]))
	}
	return all, nil
}

// scheduleSummary is how many messages are scheduled, and how many of them are late.
type scheduleSummary struct{ All, Late tally }

func (f scheduleFilter) summarize(ctx context.Context, store *deduplicator.Store, limit int) (s scheduleSummary, err error) {
	s.All, err = f.count(ctx, store, limit)
	if err == nil && s.All.N > 0 {
		f.Late = true
		s.Late, err = f.count(ctx, store, limit)
	}
	return s, err
}

func (s scheduleSummary) String() string {
	says := s.All.Of("scheduled message")
	if s.Late.N > 0 {
		says += ", " + s.Late.String() + " late"
	}
	return says
}

// toCancel returns the messages that a cancellation would delete, or errNotScheduled.
func toCancel(ctx context.Context, store *deduplicator.Store, uuid string) ([]scheduledMessage, error) {
	if uuid == "" {
		return nil, fmt.Errorf("%w: name the UUID of the message to cancel", ErrRefused)
	}
	found, err := scheduleFilter{UUID: uuid}.list(ctx, store, many)
	if err == nil && len(found) == 0 {
		err = errNotScheduled
	}
	return found, err
}

// cancel deletes the scheduled messages with a UUID and records that in the audit log. It returns errNotScheduled if it
// comes too late.
func cancel(ctx context.Context, store *deduplicator.Store, uuid, person, note string) (int, error) {
	if err := cancelScheduled.signed(person, note); err != nil {
		return 0, err
	}
	if _, err := toCancel(ctx, store, uuid); err != nil {
		return 0, err
	}
	entry := cancelScheduled.entry(person, note, "scheduled message "+key(uuid))
	changed, err := entry.Change(ctx, store.Database(), func(tx audit.Tx) (int, error) {
		return outbox.CancelByOperator(ctx, tx, key(uuid))
	})
	if err == nil && changed == 0 {
		err = errNotScheduled
	}
	return changed, err
}

func checkSchedule(ctx context.Context, c *checkup) (found []Finding, _ error) {
	handlers, err := scheduleFilter{}.handlers(ctx, c.store)
	if err != nil {
		return nil, err
	}
	for _, handler := range handlers {
		filter := scheduleFilter{Handler: handler, Late: true}
		oldest, err := filter.list(ctx, c.store, 1)
		if err != nil {
			return found, err
		}
		if len(oldest) == 0 {
			continue
		}
		late, err := filter.count(ctx, c.store, countLimit)
		if err != nil {
			return found, err
		}
		remedy := "start an instance with a handler or outbox of that name; if it was renamed, run held rename-handler"
		if c.runs(handler) {
			remedy = "its instances may be of a release without scheduling or lack schema step 4, a transaction that cancels " +
				"them may be open, or very many were due at once; see their log, and: held scheduled --late"
		}
		found = append(found, Finding{
			Level: Error, Remedy: remedy,
			Says: fmt.Sprintf("%s has %s overdue; the oldest is %s", handler, late.Of("scheduled message"), oldest[0].State(c.now)),
		})
	}
	return found, nil
}
