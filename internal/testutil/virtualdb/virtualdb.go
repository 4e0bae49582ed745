// Package virtualdb runs tests in virtual time, on a SQLite database that shares their clock.
package virtualdb

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"modernc.org/sqlite"
	sqlitelib "modernc.org/sqlite/lib"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// busyTimeout is how long a statement waits for the write lock.
const busyTimeout = 30 * time.Second

// SQLite calls this on the goroutine that runs the statement, so it sees the time of a synctest bubble.
func init() {
	sqlite.MustRegisterDeterministicScalarFunction("virtual_now", 0,
		func(*sqlite.FunctionContext, []driver.Value) (driver.Value, error) {
			return time.Now().UTC().Format("2006-01-02 15:04:05.000"), nil
		})
}

type virtualConnector struct {
	driver driver.Driver
	dsn    string
}

func (c virtualConnector) Driver() driver.Driver { return c.driver }

func (c virtualConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := awaitLock(ctx, func() (driver.Conn, error) { return c.driver.Open(c.dsn) })
	if err != nil {
		return nil, err
	}
	return virtualConn{conn}, nil
}

type virtualConn struct{ driver.Conn }

func (c virtualConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	return awaitLock(ctx, func() (driver.Tx, error) { return c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options) })
}

func (c virtualConn) Prepare(query string) (driver.Stmt, error) {
	stmt, err := c.Conn.Prepare(withVirtualClock(query))
	if err != nil {
		return nil, err
	}
	return virtualStmt{stmt}, nil
}

func (c virtualConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	return awaitLock(ctx, func() (driver.Result, error) {
		return c.Conn.(driver.ExecerContext).ExecContext(ctx, withVirtualClock(query), args)
	})
}

func (c virtualConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	return awaitLock(ctx, func() (driver.Rows, error) {
		return c.Conn.(driver.QueryerContext).QueryContext(ctx, withVirtualClock(query), args)
	})
}

func (c virtualConn) PrepareContext(_ context.Context, query string) (driver.Stmt, error) {
	return c.Prepare(query)
}

type virtualStmt struct{ driver.Stmt }

func (s virtualStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return awaitLock(ctx, func() (driver.Result, error) { return s.Stmt.(driver.StmtExecContext).ExecContext(ctx, args) })
}

func (s virtualStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return awaitLock(ctx, func() (driver.Rows, error) { return s.Stmt.(driver.StmtQueryContext).QueryContext(ctx, args) })
}

// awaitLock repeats try while the database is locked, for up to busyTimeout. It replaces SQLite's own busy timeout, for
// which older versions of the driver sleep in real time. Virtual time would stand still meanwhile, so a handler
// that sleeps in its transaction would never release the lock.
func awaitLock[V any](ctx context.Context, try func() (V, error)) (V, error) {
	const longestPause = 100 * time.Millisecond
	for pause, deadline := time.Millisecond, time.Now().Add(busyTimeout); ; pause = min(2*pause, longestPause) {
		value, err := try()
		if !isBusy(err) || !time.Now().Before(deadline) {
			return value, err
		}
		if !async.Pause(ctx, pause) {
			return value, ctx.Err()
		}
	}
}

func isBusy(err error) bool {
	const primaryCode = 0xff // The other bits give details.
	failure, ok := errors.AsType[*sqlite.Error](err)
	return ok && failure.Code()&primaryCode == sqlitelib.SQLITE_BUSY
}

func withVirtualClock(query string) string {
	return strings.ReplaceAll(query, "'now'", "virtual_now()")
}

// Run runs a parallel test in a synctest bubble, on a database that has the bubble's clock.
func Run(t *testing.T, test func(t *testing.T, db *sql.DB)) {
	t.Helper()
	t.Parallel()
	file := testdb.Create(t, testdb.SQLite)
	connector := virtualConnector{file.Open(t).Driver(), testdb.SQLiteDSN(file.Name, 0) + "&_txlock=immediate"}
	synctest.Test(t, func(t *testing.T) {
		db := sql.OpenDB(connector)
		db.SetMaxIdleConns(testdb.PoolSize)
		t.Cleanup(func() { testdb.NoError(t, db.Close()) })
		test(t, db)
	})
}
