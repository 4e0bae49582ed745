package core_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// silentRollbacks opens connections whose rollbacks wait until answer is closed.
type silentRollbacks struct {
	driver driver.Driver
	dsn    string
	answer <-chan struct{}
	isOn   atomic.Bool
}

type silentConn struct {
	driver.Conn
	connector *silentRollbacks
}

type silentTx struct {
	driver.Tx
	connector *silentRollbacks
}

func (s *silentRollbacks) Driver() driver.Driver { return s.driver }

func (s *silentRollbacks) Connect(context.Context) (driver.Conn, error) {
	conn, err := s.driver.Open(s.dsn)
	return silentConn{conn, s}, err
}

func (c silentConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	tx, err := c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
	return silentTx{tx, c.connector}, err
}

const slowToClose = "SELECT 'slow to close'"

type slowStmt struct{ driver.Stmt }

func (c silentConn) Prepare(query string) (driver.Stmt, error) {
	statement, err := c.Conn.Prepare(query)
	if err == nil && query == slowToClose {
		statement = slowStmt{statement}
	}
	return statement, err
}

func (s slowStmt) Close() error {
	time.Sleep(100 * time.Millisecond)
	return s.Stmt.Close()
}

func (tx silentTx) Rollback() error {
	if tx.connector.isOn.Swap(false) {
		<-tx.connector.answer
	}
	return tx.Tx.Rollback()
}

// openWithSilentRollbacks opens a store. After isOn is set, the next rollback gets no answer until the test ends.
func openWithSilentRollbacks(t *testing.T, database *testdb.Database) (*core.Store, *silentRollbacks) {
	t.Helper()
	connector := &silentRollbacks{driver: database.Open(t).Driver(), dsn: database.DSN, answer: t.Context().Done()}
	db := sql.OpenDB(connector)
	t.Cleanup(func() { noError(t, db.Close()) })
	return core.StoreOf(open(t, db)), connector
}

func TestRollbackThatTheDatabaseDoesNotAnswerIsNotStuck(t *testing.T) {
	t.Parallel()
	store, connector := openWithSilentRollbacks(t, testdb.Create(t, testdb.SQLite))
	var failed *core.Tx
	started := time.Now()
	_, err := store.Process(t.Context(), claimOf("a"), func(_ context.Context, tx *core.Tx) error {
		failed = tx
		connector.isOn.Store(true)
		return sql.ErrNoRows
	})
	require.Error(t, err)
	require.NotErrorIs(t, err, core.ErrStuck)
	require.GreaterOrEqual(t, time.Since(started), 5*time.Second, "the rollback was not overdue")
	require.False(t, connector.isOn.Load(), "the rollback has not reached the driver")
	require.False(t, core.KeepsConnection(failed))
}

func TestUnansweredRollbackThatOpenRowsHaveDelayedIsNotStuck(t *testing.T) {
	t.Parallel()
	store, connector := openWithSilentRollbacks(t, testdb.Create(t, testdb.PGX))
	var failed *core.Tx
	_, err := store.Process(t.Context(), claimOf("a"), func(ctx context.Context, tx *core.Tx) error {
		failed = tx
		// Until they are closed, these rows keep the rollback from the driver. That is long enough to look stuck.
		rows := must(tx.QueryContext(ctx, "SELECT 'text'"))(t)
		require.True(t, rows.Next())
		noError(t, rows.Scan(new(sql.RawBytes)))
		time.AfterFunc(3*time.Second, func() { _ = rows.Close() })
		connector.isOn.Store(true)
		return errHandler
	})
	require.Error(t, err)
	require.NotErrorIs(t, err, core.ErrStuck)
	require.False(t, connector.isOn.Load(), "the rollback has not reached the driver")
	require.False(t, core.KeepsConnection(failed))
}

func TestHandlersOwnUnansweredRollbackDoesNotCountAgainstItsMessage(t *testing.T) {
	t.Parallel()
	ctx, timeOut := context.WithCancel(t.Context())
	defer timeOut()
	store, connector := openWithSilentRollbacks(t, testdb.Create(t, testdb.PGX))
	var failed *core.Tx
	_, err := store.Process(ctx, claimOf("a"), func(_ context.Context, tx *core.Tx) error {
		failed = tx
		connector.isOn.Store(true)
		go func() { _ = tx.Rollback() }()
		wait.Until(t, "the rollback to reach the driver", func() bool { return !connector.isOn.Load() })
		timeOut()
		return ctx.Err()
	})
	require.ErrorIs(t, err, context.Canceled)
	require.False(t, core.KeepsConnection(failed))
}

func TestRollbackThatWaitsForARunningStatementIsNotStuck(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	running, finish := make(chan struct{}), make(chan struct{})
	defer close(finish)
	store := open(t, testdb.Hook(t, testdb.Open(t, testdb.SQLite), func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && e.Query == "SELECT 'slow'" {
			close(running)
			<-finish
		}
		return nil
	}))
	_, err := core.StoreOf(store).Process(ctx, claimOf("a"), func(_ context.Context, tx *core.Tx) error {
		go func() { _, _ = tx.ExecContext(context.Background(), "SELECT 'slow'") }()
		wait.Receive(t, "the statement to run", running)
		cancel()
		return ctx.Err()
	})
	require.ErrorIs(t, err, context.Canceled)
	require.NotErrorIs(t, err, core.ErrStuck)
}

// The handler has given up on a statement that takes no context, and whose connection has gone silent.
func TestStatementThatAFailedHandlerLeavesRunningDelaysItOnlyUntilItsContextEnds(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	sent := make(chan struct{})
	network := &proxy{}
	network.before = func(request string) bool {
		isLeftRunning := strings.Contains(request, "LEFT RUNNING")
		if isLeftRunning {
			network.forget()
			close(sent)
		}
		return !isLeftRunning
	}
	db := network.inFrontOf(t, testdb.Create(t, testdb.PGX)).Open(t)
	db.SetMaxIdleConns(0) // Only the transaction's connection goes silent.
	store := open(t, db)
	defer network.cut()

	result := make(chan error, 1)
	go func() {
		_, err := core.StoreOf(store).Process(ctx, claimOf("a"), func(_ context.Context, tx *core.Tx) error {
			go func() { _, _ = tx.ExecContext(context.Background(), "SELECT 'LEFT RUNNING'") }()
			<-sent
			time.AfterFunc(time.Second, cancel) // By then the store is dealing with the error.
			return errHandler
		})
		result <- err
	}()
	err := wait.Receive(t, "Process to return", result)
	require.ErrorIs(t, err, errHandler)
	require.NotErrorIs(t, err, core.ErrStuck)
	wait.Until(t, "a later attempt to take effect", func() bool {
		isNew, _ := core.StoreOf(store).Process(t.Context(), claimOf("a"), nothing)
		return isNew
	})
}

// A rollback also closes the transaction's prepared statements, and the driver is idle for a moment after each.
func TestRollbackThatClosesManyStatementsIsNotStuck(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.SQLite)
	db := sql.OpenDB(&silentRollbacks{driver: database.Open(t).Driver(), dsn: database.DSN})
	t.Cleanup(func() { noError(t, db.Close()) })
	_, err := core.StoreOf(open(t, db)).Process(t.Context(), claimOf("a"), func(ctx context.Context, tx *core.Tx) error {
		for range 60 {
			must(tx.PrepareContext(ctx, slowToClose))(t)
		}
		return errHandler
	})
	require.ErrorIs(t, err, errHandler)
	require.NotErrorIs(t, err, core.ErrStuck)
}

// SQLite rolls the transaction back when it interrupts a write, so a later statement would commit by itself.
func TestStatementAfterATimeoutIsRefusedWhileSQLiteIsStillBusy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, timeOut := context.WithCancel(t.Context())
		defer timeOut()
		store := open(t, testdb.Hook(t, testdb.Open(t, testdb.SQLite), func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && e.Query == "SELECT 'interrupted'" {
				timeOut()
				synctest.Wait()
			}
			return nil
		}))
		var lateErr error
		_, err := core.StoreOf(store).Process(ctx, claimOf("a"), func(_ context.Context, tx *core.Tx) error {
			_, _ = tx.ExecContext(context.Background(), "SELECT 'interrupted'")
			_, lateErr = tx.ExecContext(context.Background(), "SELECT 'late'")
			return nil
		})
		require.ErrorIs(t, err, context.Canceled)
		require.ErrorIs(t, lateErr, sql.ErrTxDone)
	})
}
