package write

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// On MySQL, the number of rows cannot tell what an insert has done with a row that it has met: that number depends on
// clientFoundRows, and includes the changes of triggers. So the statement passes a mark to LAST_INSERT_ID(expr), which
// the server keeps in the session, and returns as the insert id (MySQL manual, "Information Functions"). An UPDATE
// trigger erases the mark from the response, but not from the session.
//
// The caller's SQL may still need the id that its last insert has generated, so an update passes that id instead of a
// mark. After a trigger, however, the response can have the row's AUTO_INCREMENT id, which looks the same, and the
// catalog may not show the trigger. So unless a recent response has had a mark, UpsertNewer is a probe: its update sets
// the id's highest bit, which makes it negative in the response, and a second statement clears that bit. Upsert is never
// a probe, because an update that changes nothing can look like an insert, which gets no second statement.
const (
	withProbeBit  = "LAST_INSERT_ID() | 1 << 63"
	clearProbeBit = "SELECT LAST_INSERT_ID(LAST_INSERT_ID() & ~(1 << 63))"
	probeInterval = time.Minute
)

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

// mysqlInsert is one execution of an insert.
type mysqlInsert struct {
	*Table
	when    int
	base    markBase
	isProbe bool
}

// onDuplicateKey returns the end of the statement. Its only parameter is the [markBase].
func (m mysqlInsert) onDuplicateKey(set []string, version string) string {
	key := m.quotedKey(sqldb.MySQL)
	same := make([]string, len(key)) // MySQL looks at every unique index
	for i, column := range key {
		same[i] = column + " <=> VALUES(" + column + ")"
	}
	found := strings.Join(same, " AND ")
	update := map[int]string{never: "FALSE", always: found, newer: found + " AND " + version + " < VALUES(" + version + ")"}[m.when]
	id := "LAST_INSERT_ID()"
	if m.isProbe {
		id = withProbeBit
	}
	mark := fmt.Sprintf("? + IF(%s, %d, IF(%s, %d, %d))", update, updated, found, kept, otherRow)
	report := fmt.Sprintf("IF(%s AND LAST_INSERT_ID() <> 0, LAST_INSERT_ID(%s), LAST_INSERT_ID(%s))", update, id, mark)
	clause := fmt.Sprintf(" ON DUPLICATE KEY UPDATE %[1]s = IF(%[2]s, %[1]s, %[1]s)", key[0], report)
	if m.when == never {
		return clause
	}
	for _, column := range set {
		clause += fmt.Sprintf(", %[1]s = IF(%[2]s, VALUES(%[1]s), %[1]s)", column, update)
	}
	return clause
}

// run completes an INSERT and runs it, and reports whether it has written the row.
func (m mysqlInsert) run(ctx context.Context, tx Tx, query string, args []any, set []string, version string) (bool, error) {
	if err := m.lookForTrigger(ctx, tx); err != nil {
		return false, err
	}
	markSeenAt := m.markSeenAt.Load()
	m.isProbe = m.when == newer && !*m.hasTrigger.Load() && (markSeenAt == nil || time.Since(*markSeenAt) >= probeInterval)
	query += m.onDuplicateKey(set, version)
	var isWritten bool
	var resultErr error // The insert has run, so this error must not repeat it.
	err := onOneSession(ctx, tx, func(session Tx) error {
		result, err := session.ExecContext(ctx, query, append(args, int64(m.base))...)
		if err == nil {
			isWritten, resultErr = m.hasWritten(ctx, session, result)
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
func (m mysqlInsert) hasWritten(ctx context.Context, tx Tx, result sql.Result) (bool, error) {
	rows, err := result.RowsAffected()
	if err != nil {
		return false, err
	}
	id, err := result.LastInsertId()
	if err != nil {
		return false, err
	}

	switch {
	case m.base.findingIn(id) != noMark:
		m.markSeenAt.Store(new(time.Now()))
	case m.isProbe && id < 0:
		m.markSeenAt.Store(new(time.Now()))
		_, err = tx.ExecContext(ctx, clearProbeBit)
	case rows == 1 && (id != 0 || !*m.hasTrigger.Load()):
		// The row is new. An unchanged row also counts as 1 with clientFoundRows, but that has no generated id.
	case id != 0 && m.when != never && !m.isProbe && !*m.hasTrigger.Load():
		// An update has passed the session's id.
	default:
		// Only a trigger explains such a response, even if lookForTrigger has seen none.
		m.hasTrigger.Store(new(true))
		id, err = m.readSession(ctx, tx)
	}
	if err != nil {
		return false, err
	}
	switch m.base.findingIn(id) {
	case updated:
		return true, nil
	case kept:
		return false, nil
	case otherRow:
		return false, ErrOtherRow
	default:
		// The row is new or updated, unless tx has changed or shared its session. In that case, only the count is left.
		return rows == 1 || rows > 1 && m.when != never, nil
	}
}

// readSession returns the session's insert id, after it has cleared a probe's bit.
func (m mysqlInsert) readSession(ctx context.Context, tx Tx) (int64, error) {
	query := "SELECT LAST_INSERT_ID()"
	if m.isProbe {
		query = clearProbeBit
	}
	var id uint64
	err := tx.QueryRowContext(ctx, query).Scan(&id)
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
