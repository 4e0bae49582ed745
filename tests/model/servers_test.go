package model_test

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// Facts about the servers that the model takes for granted. Each name says the fact, and
// each comment the rule that rests on it.

// Claims: a duplicate is the row count of a conflict-free insert. A copy that comes while a
// held message is tried again waits, because the retry has renewed its key (rule 4).
func TestClaimWaitsForTheSameKey(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		s.exec("INSERT INTO claims (id) VALUES ('held')")
		for _, c := range []struct {
			other, id string
			commits   bool
			claimed   string
		}{
			{s.claim("X1"), "X1", false, "1 rows"},
			{s.claim("X2"), "X2", true, "0 rows"},
			{"UPDATE claims SET renewed = 1 WHERE id = 'held'", "held", true, "0 rows"},
		} {
			a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
			a.exec(c.other)
			claim := b.waits(s.claim(c.id))
			a.end(c.commits)
			require.Equal(t, c.claimed, claim(), c.other)
			b.end(false)
		}
	})
}

// Rule 1: held messages are looked for in a later statement than the one that claims.
func TestStatementThatWaitedDoesNotSeeWhatWasHeldMeanwhile(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
		a.exec(s.claim("X1"))
		a.exec("INSERT INTO held (entity, id) VALUES ('X', 'X1')")
		if s.postgres {
			both := b.waits(`WITH fresh AS (INSERT INTO claims (id) VALUES ('X1'), ('X2') ON CONFLICT DO NOTHING RETURNING id)
				SELECT id FROM fresh UNION ALL SELECT 'on hold: ' || entity FROM held`)
			a.end(true)
			require.Equal(t, "X2", both(), "claimed and on hold")
		} else { // it has no statement that does both
			claim := b.waits(s.claim("X1"))
			a.end(true)
			require.Equal(t, "0 rows", claim())
		}
		require.Equal(t, "X", b.query("SELECT entity FROM held"), "the next statement")
	})
}

// Read committed is what the rules are for. At repeatable read PostgreSQL refuses a claim that
// has waited; MariaDB and MySQL go on, and only a locking read sees what was held meanwhile.
func TestRepeatableReadMissesWhatWasHeldMeanwhile(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelRepeatableRead)
		b.query("SELECT entity FROM held")
		a.exec(s.claim("X1"))
		a.exec("INSERT INTO held (entity, id) VALUES ('X', 'X1')")
		claim := b.waits(s.claim("X1"))
		a.end(true)
		if s.postgres {
			require.Contains(t, claim(), "SQLSTATE 40001")
			return
		}
		require.Equal(t, "0 rows", claim())
		require.Empty(t, b.query("SELECT entity FROM held"))
		require.Equal(t, "X", b.query("SELECT entity FROM held LOCK IN SHARE MODE"))
	})
}

// Rule 1: a plain read says which entities are on hold, and guards lock the others only.
// Otherwise a retry of one entity stops the whole shard.
func TestOnlyLocksWaitForARetrier(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		s.exec("INSERT INTO held (entity, id) VALUES ('X', 'X1')")
		retrier, owner := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
		retrier.exec("DELETE FROM held WHERE id = 'X1'")
		retrier.exec("UPDATE versions SET version = 2 WHERE entity = 'X'")

		require.Equal(t, "X", owner.query("SELECT DISTINCT entity FROM held WHERE entity IN ('X', 'Y')"))
		// Both in one statement: the versions of the others, locked, and who is on hold.
		others, index := `WITH h AS MATERIALIZED (SELECT DISTINCT entity FROM held WHERE entity IN ('X', 'Y')),
			v AS (SELECT entity, version FROM versions WHERE entity IN ('X', 'Y') AND entity NOT IN (SELECT entity FROM h) ORDER BY entity FOR UPDATE)
			SELECT entity, version FROM v UNION ALL SELECT entity, NULL FROM h`, ""
		if !s.postgres {
			index = "FORCE INDEX (PRIMARY)" // or it locks all rows of a small table
			others = `(SELECT v.entity, v.version FROM (SELECT e FROM (SELECT 'X' AS e UNION ALL SELECT 'Y') names
				WHERE NOT EXISTS (SELECT 1 FROM held WHERE entity = e) LIMIT 1000) d STRAIGHT_JOIN versions v FORCE INDEX (PRIMARY) ON v.entity = d.e FOR UPDATE)
				UNION ALL (SELECT DISTINCT entity, NULL FROM held WHERE entity IN ('X', 'Y'))`
		}
		require.Equal(t, "Y 1, X NULL", owner.query(others))

		all := owner.waits("SELECT entity, version FROM versions " + index + " WHERE entity IN ('X', 'Y') ORDER BY entity FOR UPDATE")
		retrier.end(false)
		require.Equal(t, "X 1, Y 1", all())
	})
}

// Rule 3: who waits for an entity's first held message gets the next one if it is done, and
// the same one if it has failed. SKIP LOCKED takes the second one while the first is at work.
func TestRetrierWaitsForTheFirstHeldMessage(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		s.exec("INSERT INTO held (entity, id) VALUES ('X', 'X1'), ('X', 'X2'), ('X', 'X3')")
		const first = "SELECT id FROM held WHERE entity = 'X' ORDER BY position LIMIT 1 FOR UPDATE"
		for _, done := range []bool{false, true} {
			a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
			require.Equal(t, "X1", a.query(first))
			require.Equal(t, "X2", b.query(first+" SKIP LOCKED"))
			b.end(false)
			a.exec("DELETE FROM held WHERE id = 'X1'")
			b = s.begin(sql.LevelReadCommitted)
			next := b.waits(first)
			a.end(done)
			require.Equal(t, map[bool]string{false: "X1", true: "X2"}[done], next())
			b.end(false)
		}
	})
}

// Rules 4 and 6: the time in a statement is from before it waited, on PostgreSQL even from the
// beginning of the transaction. So age is checked after the claim, and time orders nothing.
func TestTimeOfAStatementIsFromBeforeItWaited(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
		clock := "SYSDATE(6)"
		if s.postgres {
			clock = "clock_timestamp()"
		}
		a.exec(s.claim("X1"))
		claim := b.waits(s.claim("X1"))
		now := a.query("SELECT " + clock)
		a.end(false)
		require.Equal(t, "1 rows", claim())
		require.Equal(t, "X1", b.query("SELECT id FROM claims WHERE at < '"+now+"'"), "the claim is later than %s", now)
		require.Equal(t, "X1", b.query("SELECT id FROM claims WHERE "+clock+" > '"+now+"'"), "the clock stands still")
		if s.postgres {
			require.Equal(t, "X1", b.query("SELECT id FROM claims WHERE now() < '"+now+"'"), "now() is not the beginning")
		}
	})
}

// Rule 5: two handlers write one row. The second one, which began before the first one's
// commit, sees the first one's output when it stores its own, and has a higher number.
func TestOutputsOfOneKeyAreSeenOnceTheRowIsThere(t *testing.T) {
	t.Parallel()
	onServers(t, func(t *testing.T, s server) {
		const write, read = "UPDATE versions SET version = version + 1 WHERE entity = 'X'", "SELECT id FROM outputs ORDER BY position"
		a, b := s.begin(sql.LevelReadCommitted), s.begin(sql.LevelReadCommitted)
		require.Empty(t, b.query(read))
		a.exec(write)
		a.exec("INSERT INTO outputs (id) VALUES ('K1')")
		wrote := b.waits(write)
		a.end(true)
		require.Equal(t, "1 rows", wrote())
		b.exec("INSERT INTO outputs (id) VALUES ('K2')")
		require.Equal(t, "K1, K2", b.query(read))
	})
}

// server is a database with tables like those of the module.
type server struct {
	t        *testing.T
	db       *sql.DB
	postgres bool
}

func onServers(t *testing.T, test func(*testing.T, server)) {
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		s := server{t, database.Open(t), database.Driver == testdb.PGX}
		number, now := "BIGINT AUTO_INCREMENT PRIMARY KEY", "DATETIME(6) DEFAULT CURRENT_TIMESTAMP(6)"
		if s.postgres {
			number, now = "BIGSERIAL PRIMARY KEY", "TIMESTAMPTZ DEFAULT now()"
		}
		s.exec("CREATE TABLE claims (id VARCHAR(50) PRIMARY KEY, renewed INT, at " + now + ")")
		s.exec("CREATE TABLE held (position " + number + ", entity VARCHAR(50) NOT NULL, id VARCHAR(50) NOT NULL UNIQUE)")
		s.exec("CREATE INDEX held_entity ON held (entity, position)")
		s.exec("CREATE TABLE versions (entity VARCHAR(50) PRIMARY KEY, version BIGINT NOT NULL)")
		s.exec("INSERT INTO versions VALUES ('X', 1), ('Y', 1)")
		s.exec("CREATE TABLE outputs (position " + number + ", id VARCHAR(50) NOT NULL)")
		test(t, s)
	})
}

func (s server) exec(statement string) { s.t.Helper(); testdb.Exec(s.t, s.db, statement) }

// claim is a conflict-free insert.
func (s server) claim(id string) string {
	if s.postgres {
		return "INSERT INTO claims (id) VALUES ('" + id + "') ON CONFLICT DO NOTHING"
	}
	return "INSERT INTO claims (id) VALUES ('" + id + "') ON DUPLICATE KEY UPDATE id = id"
}

type transaction struct {
	server
	tx *sql.Tx
	id int64 // of its connection
}

func (s server) begin(level sql.IsolationLevel) transaction {
	s.t.Helper()
	tx, err := s.db.BeginTx(s.t.Context(), &sql.TxOptions{Isolation: level})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = tx.Rollback() }) // where the test has not ended it
	id := "SELECT CONNECTION_ID()"
	if s.postgres {
		id = "SELECT pg_backend_pid()"
	}
	t := transaction{server: s, tx: tx}
	require.NoError(s.t, tx.QueryRowContext(s.t.Context(), id).Scan(&t.id))
	return t
}

func (tx transaction) end(commit bool) {
	tx.t.Helper()
	if commit {
		require.NoError(tx.t, tx.tx.Commit())
	} else {
		require.NoError(tx.t, tx.tx.Rollback())
	}
}

func (tx transaction) exec(statement string) {
	tx.t.Helper()
	_, err := tx.tx.ExecContext(tx.t.Context(), statement)
	require.NoError(tx.t, err, statement)
}

// query returns rows as text, such as "X 1, Y NULL".
func (tx transaction) query(query string) string {
	tx.t.Helper()
	found, err := tx.read(tx.t.Context(), query)
	require.NoError(tx.t, err, query)
	return found
}

func (tx transaction) read(ctx context.Context, query string) (string, error) {
	rows, err := tx.tx.QueryContext(ctx, query)
	if err != nil {
		return "", err
	}
	defer rows.Close() //nolint:errcheck // rows.Err says it
	columns, err := rows.Columns()
	if err != nil {
		return "", err
	}
	var all []string
	for rows.Next() {
		values, into := make([]sql.NullString, len(columns)), make([]any, len(columns))
		for i := range values {
			into[i] = &values[i]
		}
		if err := rows.Scan(into...); err != nil {
			return "", err
		}
		row := make([]string, len(columns))
		for i, value := range values {
			row[i] = value.String
			if !value.Valid {
				row[i] = "NULL"
			}
		}
		all = append(all, strings.Join(row, " "))
	}
	return strings.Join(all, ", "), rows.Err()
}

// waits begins a statement and returns when it waits for another transaction. The function
// that it returns awaits what the statement answers: rows, their number, or an error.
func (tx transaction) waits(statement string) func() string {
	tx.t.Helper()
	answer := make(chan string, 1)
	go func() {
		var found string
		var err error
		if strings.HasPrefix(statement, "SELECT") || strings.HasPrefix(statement, "WITH") {
			found, err = tx.read(tx.t.Context(), statement)
		} else {
			var result sql.Result
			if result, err = tx.tx.ExecContext(tx.t.Context(), statement); err == nil {
				var n int64
				n, err = result.RowsAffected()
				found = fmt.Sprint(n, " rows")
			}
		}
		if err != nil {
			found = err.Error()
		}
		answer <- found
	}()

	for !tx.isWaiting() {
		select {
		case early := <-answer:
			require.Fail(tx.t, "does not wait", "%s: %s", statement, early)
		case <-time.After(5 * time.Millisecond):
		}
	}
	return func() string { return <-answer }
}

func (tx transaction) isWaiting() (waiting bool) {
	tx.t.Helper()
	if tx.postgres {
		require.NoError(tx.t, tx.db.QueryRowContext(tx.t.Context(), "SELECT cardinality(pg_blocking_pids($1)) > 0", tx.id).Scan(&waiting))
		return waiting
	}
	// Not information_schema.innodb_trx: it stands still while anybody asks more often than every 100 ms.
	var kind, name, status string
	require.NoError(tx.t, tx.db.QueryRowContext(tx.t.Context(), "SHOW ENGINE INNODB STATUS").Scan(&kind, &name, &status))
	for transaction := range strings.SplitSeq(status, "---TRANSACTION") {
		if strings.Contains(transaction, fmt.Sprintf(" thread id %d,", tx.id)) {
			return strings.Contains(transaction, "LOCK WAIT")
		}
	}
	return false
}
