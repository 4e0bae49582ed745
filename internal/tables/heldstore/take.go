package heldstore

import (
	"context"
	"database/sql"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Statements of the transaction that retries a held message.

// Take locks and parks a message until tx ends. It reports false if the row is gone or has changed.
func (tx Tx) Take(ctx context.Context, h Message) (bool, error) {
	return changedRow(tx.table.take.ExecTx(ctx, tx.Tx, h.versionArgs()...))
}

// Exists reports whether the message's row is still there. After a failed Take, that tells a changed message from a
// deleted one.
func (tx Tx) Exists(ctx context.Context, h Message) (exists bool, err error) {
	query := tx.table.db.Bind("SELECT EXISTS (SELECT 1 FROM {held_messages}" + whereIdentity(tx.table.db.Dialect) + ")")
	err = tx.QueryRowContext(ctx, query, h.identityArgs()...).Scan(&exists)
	return exists, err
}

// Remove deletes a message that tx has taken. The row is locked, so its id alone identifies it.
func (tx Tx) Remove(ctx context.Context, h Message) error {
	_, err := tx.table.remove.ExecTx(ctx, tx.Tx, h.ID)
	return err
}

// Delete deletes a message that tx has not taken, and reports whether it was there.
func (tx Tx) Delete(ctx context.Context, h Message) (bool, error) {
	query := tx.table.db.Bind("DELETE FROM {held_messages}" + whereVersion(tx.table.db.Dialect))
	return changedRow(tx.ExecContext(ctx, query, h.versionArgs()...))
}

// DeleteDuplicateBehind deletes a later message than h that has the given key and the reason [Behind], and reports
// whether there was one.
func (tx Tx) DeleteDuplicateBehind(ctx context.Context, h Message, key string) (found bool, err error) {
	db := tx.table.db
	where := whereKey + " AND id > ? AND reason = ?"
	if db.Dialect == sqldb.PostgreSQL && !sqldb.IsCitus(db) {
		// With stale statistics, PostgreSQL would read all of the handler's messages through the index of reasons.
		const behind = "(SELECT * FROM {held_messages} WHERE (id > $3 AND reason = $4) IS TRUE)"
		where = " WHERE id = (SELECT o.id" + FirstWithKey(db.Dialect, behind, "$1", "$2") + ") AND (reason = $4) IS TRUE"
	}
	query, handler := db.Bind("DELETE FROM {held_messages}"+where), sqldb.EncodeKey(tx.handler)
	for { // That form deletes only one row at a time.
		deleted, err := changedRow(tx.ExecContext(ctx, query, handler, sqldb.EncodeKey(key), h.ID, string(Behind)))
		if !deleted {
			return found && err == nil, err
		}
		found = true
	}
}

// Statements about the first messages of a lane, which can be retried in one transaction.

// TakeAll is [Tx.Take] for several messages. It does not compare them with their rows: call [Tx.CheckFront] next.
func (tx Tx) TakeAll(ctx context.Context, ids []int64) error {
	return tx.changeRows(ctx, ids, "attempts = attempts + 1, due_at = NULL")
}

// PutBack undoes [Tx.TakeAll] for messages that have not run. It may be repeated. Their due time becomes held_at,
// because [Table.Postpone] would mistake the current time for a wake-up during the attempt.
func (tx Tx) PutBack(ctx context.Context, ids []int64) error {
	return tx.changeRows(ctx, ids,
		"attempts = CASE WHEN due_at IS NULL THEN attempts - 1 ELSE attempts END, due_at = held_at")
}

// RemoveAll deletes messages that tx has taken.
func (tx Tx) RemoveAll(ctx context.Context, ids []int64) error { return tx.changeRows(ctx, ids, "") }

func (tx Tx) changeRows(ctx context.Context, ids []int64, set string) error {
	db := tx.table.db
	_, err := tx.ExecContext(ctx, db.Bind(db.Dialect.ChangeRows("{held_messages}", "id", set)), db.Dialect.Numbers(ids))
	return err
}

// CheckFront returns [ErrChanged] unless the messages that tx has taken had not changed since they were read, and are
// the first of their lane, in this order.
func (tx Tx) CheckFront(ctx context.Context, taken []*Message) error {
	type version struct {
		Identity
		attempts int
	}
	db := tx.table.db
	query := "SELECT " + IdentityColumns(db.Dialect) + ", attempts" + fromEntity(db.Dialect, "?", "?") + " LIMIT ?" +
		tx.table.config.Locking
	rows, err := tx.QueryContext(ctx, db.Bind(query), sqldb.EncodeKey(tx.handler), taken[0].Entity, len(taken))
	front, err := sqldb.Collect(rows, err, func(scan sqldb.Scan) (v version, err error) {
		err = scan(&v.ID, &v.HeldAt, &v.attempts)
		return v, err
	})
	isTaken := func(v version, h *Message) bool { return v == version{h.Identity, h.Attempts + 1} }
	if err == nil && !slices.EqualFunc(front, taken, isTaken) {
		return ErrChanged
	}
	return err
}

// WakeFirst makes the first message of each entity due now if it waits for a predecessor. It also renews the time of a
// message that is already due. A retry that began before the predecessor committed may be in flight, and the new time
// makes [Table.Postpone] leave the message due when that retry fails.
func (t *Table) WakeFirst(ctx context.Context, handler string, entities []string) error {
	d := t.db.Dialect
	lanes := make([]sqldb.Row, len(entities))
	for i, entity := range entities {
		lanes[i].Key = sqldb.EncodeKey(entity)
	}
	query := t.db.Bind("SELECT " + FirstHeld(d, "?", "r.k") + " FROM " + d.From())
	first, err := sqldb.Column[sql.NullInt64](t.db.QueryContext(ctx, query, sqldb.EncodeKey(handler), d.Rows(lanes)))
	var ids []int64
	for _, id := range first {
		if id.Valid {
			ids = append(ids, id.Int64)
		}
	}
	if err != nil || len(ids) == 0 {
		return err
	}
	isWaiting := "reason = '" + string(Missing) + "' AND due_at > " + d.FromEpoch("0")
	set := "due_at = " + sqldb.Conditional(t.db, "CASE WHEN "+isWaiting+" THEN "+d.FromNow(0)+" ELSE due_at END")
	return t.db.Write(ctx, d.ChangeRows("{held_messages}", "id", set), d.Numbers(ids))
}
