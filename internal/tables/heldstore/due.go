package heldstore

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/poll"
)

// wakeLimit is how many of an entity's messages Wake looks at. The rest follow as their predecessors succeed.
const wakeLimit = 64

// ManualDueAt is the SQL for the due_at of a manual retry: the current Unix time, negated. It sorts before every
// scheduled retry and every earlier manual one, and its absolute value still says when the retry was requested.
func ManualDueAt(d sqldb.Dialect) string { return mirrored(d, d.FromNow(0)) }

// setManualRetry returns the SET clause of a manual retry.
func setManualRetry(d sqldb.Dialect) string { return "due_at = " + ManualDueAt(d) }

// RetryNow makes held messages due ahead of all others. The ids must have been read in tx: see [Identity].
func RetryNow(ctx context.Context, tx audit.Tx, ids []int64) error {
	if len(ids) == 0 {
		return nil
	}
	d := tx.DB.Dialect
	return tx.Write(ctx, d.ChangeRows("{held_messages}", "id", setManualRetry(d)), d.Numbers(ids))
}

// RetryUnknownNow is [RetryNow] for the message with a key, if it is held as [Unknown]. Handler and key are given as
// they are stored.
func RetryUnknownNow(ctx context.Context, db *sqldb.Database, handler, key string) error {
	query := "UPDATE {held_messages} SET " + setManualRetry(db.Dialect) + whereKey + " AND reason = ?"
	return db.Write(ctx, query, handler, key, string(Unknown))
}

func mirrored(d sqldb.Dialect, at string) string { return d.FromEpoch("-" + d.Epoch(at)) }

// dueIn is the argument of [sqldb.FromNowParameter] for the next attempt of a held message. NULL parks the message
// until an operator retries it.
func dueIn(reason Reason, pause time.Duration) sql.NullInt64 {
	return sql.NullInt64{Int64: pause.Microseconds(), Valid: pause >= 0 && reason.Retried()}
}

// Wake ends the backoff of an entity's first held messages, once tx is committed. Parked messages stay parked.
func (tx Tx) Wake(ctx context.Context, entity string) error {
	db := tx.table.db
	now := db.Dialect.FromNow(0)
	query := "SELECT id, due_at > " + now + fromEntity(db.Dialect, "?", "?") + " LIMIT ?" +
		tx.table.config.Locking
	rows, err := tx.QueryContext(ctx, db.Bind(query),
		sqldb.EncodeKey(tx.handler), sqldb.EncodeKey(entity), wakeLimit)
	var ids []int64
	err = sqldb.EachRow(rows, err, func() error {
		var id int64
		var inBackoff sql.NullBool
		err := rows.Scan(&id, &inBackoff)
		if inBackoff.Bool {
			ids = append(ids, id)
		}
		return err
	})
	if err != nil || len(ids) == 0 {
		return err
	}
	set := "due_at = " + sqldb.Conditional(db, "CASE WHEN due_at > "+now+" THEN "+now+" ELSE due_at END")
	return tx.changeRows(ctx, ids, set)
}

// wakeLanes makes the first message of each candidate's lane due now, unless it is parked or retried manually. A
// message that is already due gets the new time too, because the scanners' cursors passed its old due time while it was
// blocked.
func wakeLanes(ctx context.Context, tx audit.Tx, changed []Candidate) error {
	d, woken := tx.DB.Dialect, map[laneID]bool{}
	var heads []int64
	for _, c := range changed {
		if c.entity == "" || woken[c.laneID] {
			continue
		}
		woken[c.laneID] = true
		var head sql.NullInt64
		query := tx.DB.Bind("SELECT " + FirstHeld(d, "?", "?"))
		if err := tx.QueryRowContext(ctx, query, c.handler, c.entity).Scan(&head); err != nil {
			return err
		}
		if head.Valid {
			heads = append(heads, head.Int64)
		}
	}
	if len(heads) == 0 {
		return nil
	}
	set := "due_at = " + sqldb.Conditional(tx.DB, "CASE WHEN "+d.Epoch("due_at")+" > 0 THEN "+d.FromNow(0)+" ELSE due_at END")
	return tx.Write(ctx, d.ChangeRows("{held_messages}", "id", set), d.Numbers(heads))
}

// Postpone records that a held message failed again, for h.Reason and h.Error, and makes it due after pause. A negative
// pause, or a reason that is not retried, parks it until an operator retries it. Took is the duration of the attempt. A
// message that was woken or retried manually during the attempt stays due, unless its new reason is [Reason.Risky].
func (t *Table) Postpone(ctx context.Context, h Message, took, pause time.Duration) error {
	d := t.db.Dialect
	args := []any{h.Attempts + 1, string(h.Reason), t.StorableText(ctx, h.Error), CauseOf(h.Error), t.triesAfterFailure(h, took)}
	due := sqldb.FromNowParameter(d)
	if !h.Reason.Risky() {
		began := sqldb.FromNowParameter(d)
		woken := "due_at > " + began + " AND due_at <= " + d.FromNow(0)
		retried := "due_at < " + mirrored(d, began)
		due = sqldb.Conditional(t.db, "CASE WHEN "+woken+" OR "+retried+" THEN due_at ELSE "+due+" END")
		args = append(args, -took.Microseconds(), -took.Microseconds())
	}
	query := "UPDATE {held_messages} SET attempts = ?, reason = ?, error = ?, cause = ?, tries = ?, due_at = " + due
	return t.db.Write(ctx, query+whereVersion(d), h.versionArgs(append(args, dueIn(h.Reason, pause))...)...)
}

// Reschedule makes a message due after pause, without counting an attempt. It does not change a message that is parked
// or that an operator has retried.
func (t *Table) Reschedule(ctx context.Context, h Message, pause time.Duration) error {
	d := t.db.Dialect
	query := "UPDATE {held_messages} SET due_at = " + sqldb.FromNowParameter(d) + whereVersion(d) +
		" AND due_at > " + d.FromEpoch("0")
	return t.db.Write(ctx, query, h.versionArgs(pause.Microseconds())...)
}

// ManualRetries returns the ids of up to limit held messages whose retry an operator has requested, the latest first.
func (t *Table) ManualRetries(ctx context.Context, handler string, limit int) ([]int64, error) {
	d := t.db.Dialect
	query := "SELECT id FROM {held_messages}" + d.IndexHint("held_messages_due") +
		" WHERE consumer_name = ? AND due_at < " + d.FromEpoch("0") + " ORDER BY due_at, id LIMIT ?"
	rows, err := t.db.QueryContext(ctx, t.db.Bind(query), sqldb.EncodeKey(handler), limit)
	return sqldb.Column[int64](rows, err)
}

// WatchDue returns a watch that wakes when a held message of the handler is due.
func WatchDue(poller *poll.Poller, handler string) *poll.Watch {
	return poller.Watch(dueSource, sqldb.EncodeKey(handler))
}

var dueSource = &poll.Source{Name: "held", From: func(d sqldb.Dialect, handlers []string) (string, []any) {
	due := " FROM {held_messages} h" + d.IndexHint("held_messages_due") + " WHERE h.due_at <= " + d.FromNow(0)
	if d != sqldb.MySQL {
		// ORDER BY keeps the planner on the index, however many rows it expects to be due.
		return poll.Where(d, handlers, "(SELECT 1"+due+" AND h.consumer_name = r.k ORDER BY h.due_at, h.id LIMIT 1) IS NOT NULL")
	}
	// MySQL does no index range scan in a correlated subquery, and would read all of a handler's messages that are not
	// due.
	among, args := sqldb.In(handlers)
	return "(SELECT DISTINCT h.consumer_name AS k" + due + " AND h.consumer_name" + among + ") AS r", args
}}
