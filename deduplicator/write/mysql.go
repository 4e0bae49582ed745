package write

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// On MySQL, the number of rows cannot tell what an insert has done with a row that it has met: that number depends on
// clientFoundRows, and includes the changes of triggers. So the statement passes a mark to LAST_INSERT_ID(expr), which
// the server keeps in the session, and returns as the insert id (MySQL manual, "Information Functions"). An UPDATE
// trigger erases the mark from the response, but not from the session.

// finding is what an insert has done with a row that it has met.
type finding int64

const (
	noMark   finding = iota
	updated          // The row with the key has got the new values.
	kept             // The row with the key stays as it is.
	otherRow         // The row has another key.
)

// markBase plus a finding is a statement's mark. Each statement has its own base, because the session still has an
// earlier mark after a row was inserted.
type markBase int64

// newMarkBase returns a random base, far above the ids that AUTO_INCREMENT generates.
func newMarkBase() markBase { return markBase(1<<62 + rand.Int64N(1<<61)) }

func (b markBase) findingIn(insertID int64) finding {
	if f := finding(insertID - int64(b)); f >= updated && f <= otherRow {
		return f
	}
	return noMark
}

// onDuplicateKey returns the end of an insert. Its only parameter is the [markBase].
func (t *Table) onDuplicateKey(d sqldb.Dialect, set []string, when int, version string) string {
	key := t.quotedKey(d)
	same := make([]string, len(key)) // MySQL looks at every unique index
	for i, column := range key {
		same[i] = column + " <=> VALUES(" + column + ")"
	}
	found := strings.Join(same, " AND ")
	update := map[int]string{never: "FALSE", always: found, newer: found + " AND " + version + " < VALUES(" + version + ")"}[when]
	mark := fmt.Sprintf("? + IF(%s, %d, IF(%s, %d, %d))", update, updated, found, kept, otherRow)
	if when == always {
		// The caller's SQL may still need the id that its last insert has generated, so an update repeats that id instead.
		mark = fmt.Sprintf("IF(%s AND LAST_INSERT_ID() <> 0, LAST_INSERT_ID(), %s)", found, mark)
	}
	clause := fmt.Sprintf(" ON DUPLICATE KEY UPDATE %[1]s = IF(LAST_INSERT_ID(%[2]s), %[1]s, %[1]s)", key[0], mark)
	if when == never {
		return clause
	}
	for _, column := range set {
		clause += fmt.Sprintf(", %[1]s = IF(%[2]s, VALUES(%[1]s), %[1]s)", column, update)
	}
	return clause
}

// insertOnMySQL runs a query that ends with [Table.onDuplicateKey], and reports whether it has written the row.
func (t *Table) insertOnMySQL(ctx context.Context, tx Tx, query string, args []any, when int) (bool, error) {
	if err := t.lookForTrigger(ctx, tx); err != nil {
		return false, err
	}
	base := newMarkBase()
	var isWritten bool
	var resultErr error // The insert has run, so this error must not repeat it.
	err := onOneSession(ctx, tx, func(session Tx) error {
		result, err := session.ExecContext(ctx, query, append(args, int64(base))...)
		if err == nil {
			isWritten, resultErr = t.hasWritten(ctx, session, result, base, when)
		}
		return err
	})
	return isWritten, cmp.Or(err, resultErr)
}

// onOneSession calls use with one connection if tx is a pool, which could otherwise give the session to somebody else
// between two statements. Like the pool, it tries another connection if the driver rejects one. A wrapper that embeds a
// pool is left alone, because its methods may send the statements to a transaction instead.
func onOneSession(ctx context.Context, tx Tx, use func(session Tx) error) error {
	pool, isPool := tx.(*sql.DB)
	if !isPool {
		return use(tx)
	}
	return sqldb.SkipDeadConnections(pool, func() error {
		conn, err := pool.Conn(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		return use(conn)
	})
}

// hasWritten reports whether the insert with that result, which is the last statement of tx, has written its row.
func (t *Table) hasWritten(ctx context.Context, tx Tx, result sql.Result, base markBase, when int) (bool, error) {
	rows, err := result.RowsAffected()
	if err != nil {
		return false, err
	}
	id, err := result.LastInsertId()
	if err != nil {
		return false, err
	}

	// An inserted row counts as 1. So does an unchanged row with clientFoundRows, but that has no generated id.
	isInserted := rows == 1 && (id != 0 || !*t.hasTrigger.Load())
	hasRepeatedID := when == always && id != 0 && !*t.hasTrigger.Load()
	if base.findingIn(id) == noMark && !isInserted && !hasRepeatedID {
		if id, err = t.readErasedMark(ctx, tx, base); err != nil {
			return false, err
		}
	}
	switch base.findingIn(id) {
	case updated:
		return true, nil
	case kept:
		return false, nil
	case otherRow:
		return false, ErrOtherRow
	default:
		// The row is new, unless tx has changed or shared its session. In that case, only the count is left.
		return rows == 1 || rows > 1 && when != never, nil
	}
}

// readErasedMark returns the session's insert id. If that is the statement's mark, a trigger has erased the mark from
// the response, even if [Table.lookForTrigger] has seen none.
func (t *Table) readErasedMark(ctx context.Context, tx Tx, base markBase) (int64, error) {
	var id uint64
	err := tx.QueryRowContext(ctx, "SELECT LAST_INSERT_ID()").Scan(&id)
	if base.findingIn(int64(id)) != noMark {
		t.hasTrigger.Store(new(true))
	}
	return int64(id), err
}

// lookForTrigger asks the catalog whether the table has an UPDATE trigger, unless that is known.
func (t *Table) lookForTrigger(ctx context.Context, tx Tx) error {
	if t.hasTrigger.Load() != nil {
		return nil
	}
	const query = "SELECT COUNT(*) > 0 FROM information_schema.triggers WHERE event_manipulation = 'UPDATE'" +
		" AND event_object_schema = COALESCE(?, DATABASE()) AND event_object_table = ?"
	var schema sql.NullString
	schema.String, _, schema.Valid = strings.Cut(t.name, ".")
	var hasTrigger bool
	if err := tx.QueryRowContext(ctx, query, schema, sqldb.Base(t.name)).Scan(&hasTrigger); err != nil {
		return err
	}
	t.hasTrigger.CompareAndSwap(nil, &hasTrigger)
	return nil
}
