package heldstore

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// wakeLimit is how many of an entity's messages Wake looks at. The rest follow as their predecessors succeed.
const wakeLimit = 64

// ManualDueAt is the SQL for the due_at of a manual retry: the present time, mirrored at 1970. It sorts before every
// scheduled retry and every earlier manual one, and its absolute value still says when the retry was requested.
func ManualDueAt(d sqldb.Dialect) string { return mirrored(d, d.FromNow(0)) }

func mirrored(d sqldb.Dialect, at string) string { return d.FromEpoch("-" + d.Epoch(at)) }

// dueAt is the SQL for the next attempt of a held message. NULL parks it until an operator retries it.
func (t *Table) dueAt(reason Reason, pause time.Duration) string {
	if pause < 0 || !reason.Retried() {
		return "NULL"
	}
	return t.db.Dialect.FromNow(pause)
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
	set := "due_at = CASE WHEN due_at > " + now + " THEN " + now + " ELSE due_at END"
	_, err = tx.ExecContext(ctx, db.Bind(db.Dialect.ChangeRows("{held_messages}", "id", set)), db.Dialect.Numbers(ids))
	return err
}

// Postpone records that a held message failed again, for h.Reason and h.Error, and makes it due after pause. A negative
// pause, or a reason that is not retried, parks it until an operator retries it. A message that was woken or retried
// manually since the attempt began, took ago, stays due, unless it has now failed for a risky reason.
func (t *Table) Postpone(ctx context.Context, h Message, took, pause time.Duration) error {
	d := t.db.Dialect
	tries := t.triesAfterFailure(h, took)
	woken := "due_at > " + d.FromNow(-took) + " AND due_at <= " + d.FromNow(0)
	retried := "due_at < " + mirrored(d, d.FromNow(-took))
	due := t.dueAt(h.Reason, pause)
	if !h.Reason.Risky() {
		due = "CASE WHEN " + woken + " OR " + retried + " THEN due_at ELSE " + due + " END"
	}
	return t.db.Write(ctx,
		"UPDATE {held_messages} SET attempts = ?, reason = ?, error = ?, cause = ?, tries = ?, due_at = "+due+whereHeld,
		h.whereArgs(h.Attempts+1, string(h.Reason), t.StorableText(ctx, h.Error), CauseOf(h.Error), tries)...)
}

// ManualRetries returns the ids of up to limit held messages whose retry an operator has requested, the latest first.
func (t *Table) ManualRetries(ctx context.Context, handler string, limit int) ([]int64, error) {
	d := t.db.Dialect
	query := "SELECT id FROM {held_messages}" + d.IndexHint("held_messages_due") +
		" WHERE consumer_name = ? AND due_at < " + d.FromEpoch("0") + " ORDER BY due_at, id LIMIT ?"
	rows, err := t.db.QueryContext(ctx, t.db.Bind(query), sqldb.EncodeKey(handler), limit)
	return sqldb.Column[int64](rows, err)
}
