package joindb_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// These tests compare the handle with its pool. Package middleware tests it in handlers.

func open(t *testing.T, pool *sql.DB) *sql.DB {
	handle := joindb.Open(pool, func(context.Context, *sql.Tx, sql.IsolationLevel) error { return nil })
	t.Cleanup(func() { _ = handle.Close() })
	return handle
}

func onEach(t *testing.T, test func(t *testing.T, dialect sqldb.Dialect, pool, handle *sql.DB)) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		pool := database.Open(t)
		testdb.Exec(t, pool, "CREATE TABLE numbers (n integer PRIMARY KEY)")
		test(t, database.Driver.Dialect, pool, open(t, pool))
		assert.Eventually(t, func() bool { return pool.Stats().InUse == 0 }, time.Minute, 10*time.Millisecond,
			"the handle has kept a connection")
	})
}

// describe returns all that a caller can learn of a result.
func describe(rows *sql.Rows, err error) string {
	if err != nil {
		return fmt.Sprintf("%T %v", err, err)
	}
	defer rows.Close()
	var text []string
	for hasSet := true; hasSet; hasSet = rows.NextResultSet() {
		types, _ := rows.ColumnTypes()
		for _, c := range types {
			text = append(text, fmt.Sprint(c.Name(), c.DatabaseTypeName(), c.ScanType()),
				fmt.Sprint(c.Length()), fmt.Sprint(c.Nullable()), fmt.Sprint(c.DecimalSize()))
		}
		for rows.Next() {
			values, pointers := make([]any, len(types)), make([]any, len(types))
			for i := range values {
				pointers[i] = &values[i]
			}
			err := rows.Scan(pointers...)
			text = append(text, fmt.Sprintf("%#v %v", values, err))
		}
	}
	return strings.Join(append(text, fmt.Sprint(rows.Err())), "\n")
}

func TestResultsAndErrorsAreThoseOfThePool(t *testing.T) {
	onEach(t, func(t *testing.T, dialect sqldb.Dialect, pool, handle *sql.DB) {
		queries := []string{"SELECT * FROM kinds", "SELECT * FROM kinds WHERE big < 0", "SELECT missing FROM kinds"}
		binary := "blob"
		switch dialect {
		case sqldb.PostgreSQL:
			binary = "bytea"
		case sqldb.MySQL:
			testdb.Exec(t, pool, "CREATE PROCEDURE sets() BEGIN SELECT 1 AS a; SELECT 2 AS b FROM numbers; SELECT 'c', 3; END")
			queries = append([]string{"CALL sets()"}, queries...)
		case sqldb.SQLite:
		}
		testdb.Exec(t, pool, "CREATE TABLE kinds (word varchar(9) NOT NULL, price decimal(7,2), data "+binary+", day date, big bigint)")
		testdb.Exec(t, pool, "INSERT INTO kinds VALUES ('x', 1.5, 'ab', '2020-01-02', 7), ('', NULL, '', NULL, NULL)")
		tx := testdb.Must(pool.Begin())(t)
		defer func() { _ = tx.Rollback() }()
		inTx := context.WithValue(t.Context(), sqldb.TxKey{}, tx)
		for _, query := range queries {
			want := describe(pool.Query(query))
			assert.Equal(t, want, describe(handle.Query(query)), query)
			assert.Equal(t, want, describe(handle.QueryContext(inTx, query)), query)
		}
	})
}

func TestConnAndTxAreOneSession(t *testing.T) {
	onEach(t, func(t *testing.T, _ sqldb.Dialect, pool, handle *sql.DB) {
		ctx := t.Context()
		conn := testdb.Must(handle.Conn(ctx))(t)
		testdb.Must(conn.ExecContext(ctx, "CREATE TEMPORARY TABLE mine (n integer)"))(t)
		insert := testdb.Must(conn.PrepareContext(ctx, "INSERT INTO mine VALUES (1)"))(t)
		other := testdb.Must(pool.Conn(ctx))(t) // It would get the session if the handle had returned that.
		tx := testdb.Must(conn.BeginTx(ctx, nil))(t)
		testdb.Must(tx.Exec("INSERT INTO numbers VALUES (1)"))(t)
		require.NoError(t, tx.Rollback())
		testdb.Must(insert.Exec())(t)
		require.NoError(t, errors.Join(insert.Close(), conn.Close(), other.Close()))
		testdb.Want(t, handle, 0, "SELECT COUNT(*) FROM numbers")
	})
}

func TestPreparedStatementServesGoroutinesAndTransactions(t *testing.T) {
	onEach(t, func(t *testing.T, dialect sqldb.Dialect, pool, handle *sql.DB) {
		_, want := pool.Prepare("SELEKT")
		_, got := handle.Prepare("SELEKT")
		assert.Equal(t, fmt.Sprint(want), fmt.Sprint(got))

		insert := testdb.Must(handle.Prepare(dialect.Rebind("INSERT INTO numbers VALUES (?)")))(t)
		var goroutines sync.WaitGroup
		for n := range 10 {
			goroutines.Go(func() { _, err := insert.Exec(n); assert.NoError(t, err) })
		}
		goroutines.Wait()
		tx := testdb.Must(handle.Begin())(t)
		testdb.Must(tx.Stmt(insert).Exec(10))(t)
		require.NoError(t, errors.Join(tx.Rollback(), insert.Close()))
		testdb.Want(t, pool, 10, "SELECT COUNT(*) FROM numbers")
	})
}

func TestPreparedStatementBindsArgumentsByName(t *testing.T) {
	t.Parallel()
	statement := testdb.Must(open(t, testdb.Open(t, testdb.SQLite)).Prepare("SELECT :price - :discount"))(t)
	var total int
	require.NoError(t, statement.QueryRow(sql.Named("discount", 3), sql.Named("price", 10)).Scan(&total))
	assert.Equal(t, 7, total)
	require.NoError(t, statement.Close())
}

func TestEndedContextFreesThePoolsConnection(t *testing.T) {
	onEach(t, func(t *testing.T, _ sqldb.Dialect, pool, handle *sql.DB) {
		for range 2 * testdb.PoolSize { // The caller ends neither the transaction nor the rows.
			ctx, cancel := context.WithCancel(t.Context())
			testdb.Must(handle.QueryContext(ctx, "SELECT 1"))(t)
			testdb.Must(testdb.Must(handle.BeginTx(ctx, nil))(t).Exec("INSERT INTO numbers VALUES (1)"))(t)
			cancel()
		}
		testdb.Want(t, pool, 0, "SELECT COUNT(*) FROM numbers")
	})
}

// After a restart of the server, all idle connections are dead. Package database/sql alone would try only three.
func TestHandleSkipsDeadConnections(t *testing.T) {
	t.Parallel()
	var dead atomic.Int32
	pool := testdb.Hook(t, testdb.Open(t, testdb.SQLite), func(_ context.Context, e sqlhook.Event) error {
		if e.Query == "SELECT 2" && dead.Add(-1) >= 0 {
			return driver.ErrBadConn
		}
		return nil
	})
	fillWithIdleConnections(t, pool, "SELECT 1")
	dead.Store(testdb.PoolSize)
	handle := open(t, pool)
	testdb.Want(t, handle, 2, "SELECT 2")
	require.Negative(t, dead.Load(), "the statement has not met the dead connections")

	// A server that has become read-only can still prepare a write. That connection counts as dead only afterwards.
	prepared := testdb.Must(handle.Prepare("SELECT 2"))(t)
	fillWithIdleConnections(t, pool, "SELECT 1")
	dead.Store(testdb.PoolSize)
	testdb.Must(prepared.Exec())(t)
	require.Negative(t, dead.Load(), "the statement has not met the dead connections")
	require.NoError(t, prepared.Close())
}

// fillWithIdleConnections runs statement on each of them.
func fillWithIdleConnections(t *testing.T, pool *sql.DB, statement string) {
	pool.SetMaxIdleConns(testdb.PoolSize)
	for range testdb.PoolSize {
		conn := testdb.Must(pool.Conn(t.Context()))(t)
		defer func() { require.NoError(t, conn.Close()) }()
		testdb.Must(conn.ExecContext(t.Context(), statement))(t)
	}
}

// After a failover, the idle connections lead to a server that only reads. The driver reports them as dead at a write.
func TestHandleSkipsConnectionsThatRejectWrites(t *testing.T) {
	t.Parallel()
	config := testdb.Must(mysql.ParseDSN(testdb.Create(t, testdb.MySQL).DSN))(t)
	config.RejectReadOnly, config.Logger = true, &mysql.NopLogger{}
	pool := sql.OpenDB(testdb.Must(mysql.NewConnector(config))(t))
	handle := open(t, pool)
	testdb.Exec(t, pool, "CREATE TABLE numbers (n integer)")
	prepared := testdb.Must(handle.Prepare("INSERT INTO numbers VALUES (?)"))(t)
	for _, insert := range []func() (sql.Result, error){
		func() (sql.Result, error) { return handle.Exec("INSERT INTO numbers VALUES (1)") },
		func() (sql.Result, error) { return prepared.Exec(2) },
	} {
		fillWithIdleConnections(t, pool, "SET SESSION TRANSACTION READ ONLY")
		testdb.Must(insert())(t)
	}
	require.NoError(t, prepared.Close())
	testdb.Want(t, pool, 1+2, "SELECT SUM(n) FROM numbers")
}

// A script that is split at its semicolons can end with such a text. The driver of modernc then returns no result.
func TestHandleAcceptsATextWithoutAStatement(t *testing.T) {
	onEach(t, func(t *testing.T, _ sqldb.Dialect, pool, handle *sql.DB) {
		for _, text := range []string{"\n", "-- only a comment"} {
			_, want := pool.Exec(text)
			_, got := handle.Exec(text)
			assert.Equal(t, fmt.Sprint(want), fmt.Sprint(got), text)
		}
	})
}

func TestClosingTheHandleClosesThePool(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.SQLite)
	handle := open(t, pool)
	assert.Equal(t, pool.Driver(), handle.Driver())
	require.NoError(t, handle.Close())
	assert.ErrorContains(t, pool.Ping(), "closed")
}

// MariaDB's results as text round a FLOAT to six digits.
func TestPreparedStatementReadsTheValuesOfThePool(t *testing.T) {
	onEach(t, func(t *testing.T, _ sqldb.Dialect, pool, handle *sql.DB) {
		testdb.Exec(t, pool, "CREATE TABLE weights (grams float)")
		testdb.Exec(t, pool, "INSERT INTO weights VALUES (1234567)")
		const query = "SELECT grams FROM weights"
		onPool, onHandle := testdb.Must(pool.Prepare(query))(t), testdb.Must(handle.Prepare(query))(t)
		assert.Equal(t, describe(onPool.Query()), describe(onHandle.Query()))
		require.NoError(t, errors.Join(onPool.Close(), onHandle.Close()))
	})
}

// In two of its modes, pgx learns the types of parameters only for a statement that its caller has prepared.
func TestPreparedStatementKeepsItsTypesInEachModeOfPgx(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			handle := open(t, testdb.Create(t, testdb.PGX).With(t, "default_query_exec_mode", mode).Open(t))
			testdb.Exec(t, handle, "CREATE TABLE documents (body jsonb)")
			insert := testdb.Must(handle.Prepare("INSERT INTO documents VALUES ($1)"))(t)
			testdb.Must(insert.Exec([]byte(`{"n": 1}`)))(t)
			testdb.Must(insert.Exec(map[string]int{"n": 2}))(t)
			require.NoError(t, insert.Close())
			testdb.Want(t, handle, 1+2, "SELECT SUM((body->>'n')::int) FROM documents")
		})
	}
}

// The handle asks pgx once how it sends text. That query must not reach a session that its caller is using.
func TestPreparingSendsNothingElseOnACallersSession(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	conn := testdb.Must(open(t, testdb.Open(t, testdb.PGX)).Conn(ctx))(t)
	defer func() { require.NoError(t, conn.Close()) }()
	testdb.Must(conn.ExecContext(ctx, "BEGIN"))(t)
	beforeAnyQuery := testdb.Must(conn.PrepareContext(ctx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))(t)
	testdb.Must(beforeAnyQuery.Exec())(t)
	testdb.Must(conn.ExecContext(ctx, "ROLLBACK"))(t)
	require.NoError(t, beforeAnyQuery.Close())
}

// resettingConn finds its connection reset at the write that brings writesLeft to 0.
type resettingConn struct {
	net.Conn
	writesLeft *atomic.Int32
}

func (c resettingConn) Write(data []byte) (int, error) {
	if c.writesLeft.Add(-1) == 0 {
		return 0, sqlhook.ErrCut
	}
	return c.Conn.Write(data)
}

// In this mode of pgx, text would return the bytes in hexadecimal.
func TestPreparedStatementMovesToAnotherConnectionAfterAReset(t *testing.T) {
	t.Parallel()
	config := testdb.Must(pgx.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t)
	var writesLeft atomic.Int32
	dial := config.DialFunc
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		return resettingConn{conn, &writesLeft}, err
	}
	config.DefaultQueryExecMode = pgx.QueryExecModeExec
	pool := stdlib.OpenDB(*config)
	statement := testdb.Must(open(t, pool).Prepare("SELECT $1::text"))(t)
	for name, write := range map[string]int32{"while it is prepared": 1, "while it runs": 2} {
		fillWithIdleConnections(t, pool, "SELECT 1")
		writesLeft.Store(write)
		var echo string
		require.NoError(t, statement.QueryRow([]byte("hello")).Scan(&echo), name)
		assert.Equal(t, "hello", echo, name)
		assert.LessOrEqual(t, writesLeft.Load(), int32(0), "the connection was not reset %s", name)
	}
	require.NoError(t, statement.Close())
}
