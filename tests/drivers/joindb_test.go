package drivers_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// With lib/pq, COPY is a prepared statement that collects rows over several calls.
func TestCopyOfPQWorksThroughJoinDB(t *testing.T) {
	t.Parallel()
	db := middleware.JoinDB(testdb.Open(t, testdb.PQ))
	t.Cleanup(func() { _ = db.Close() })
	store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MinimalTables()))(t)
	testdb.Exec(t, db, "CREATE TABLE numbers (n integer)")
	copyIn := func(ctx context.Context) error {
		tx := testdb.Must(db.BeginTx(ctx, nil))(t)
		rows := testdb.Must(tx.PrepareContext(ctx, "COPY numbers (n) FROM STDIN"))(t)
		for _, args := range [][]any{{1}, {2}, nil} { // The last call ends the data.
			testdb.Must(rows.ExecContext(ctx, args...))(t)
		}
		return errors.Join(rows.Close(), tx.Commit())
	}
	require.NoError(t, copyIn(t.Context()))
	for _, result := range []error{errors.New("the attempt fails"), nil} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "import", Key: "1"},
			func(ctx context.Context, _ *core.Tx) error { return errors.Join(copyIn(ctx), result) })
		require.ErrorIs(t, err, result)
	}
	testdb.Want(t, db, 2*(1+2), "SELECT SUM(n) FROM numbers")
}

// When its context ends, lib/pq cancels a prepared statement. For any other, it also closes the connection.
func TestHandlerOutlivesACancelledPreparedStatementOfPQ(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.PQ)
	db := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = db.Close() })
	store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MinimalTables()))(t)
	testdb.Exec(t, db, "CREATE TABLE numbers (n integer)")
	sleep := "SELECT pg_sleep(60) -- " + rand.Text()
	optionalStep := func(ctx context.Context, tx *sql.Tx) error {
		statement := testdb.Must(tx.PrepareContext(ctx, sleep))(t)
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		result := make(chan error, 1)
		go func() { _, err := statement.ExecContext(ctx); result <- err }()
		testdb.Await(t, pool, 1, "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query = '"+sleep+"'")
		cancel()
		return errors.Join(<-result, statement.Close())
	}
	for _, key := range []string{"first", "second"} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "import", Key: key}, func(ctx context.Context, _ *core.Tx) error {
			require.Error(t, middleware.RunInTx(ctx, db, sql.LevelDefault, optionalStep))
			_, err := db.ExecContext(ctx, "INSERT INTO numbers VALUES (1)")
			return err
		})
		require.NoError(t, err, key)
	}
	testdb.Want(t, db, 2, "SELECT COUNT(*) FROM numbers")
}

// loggingDriver counts the calls of LastInsertId that a logging wrapper would report as errors.
type loggingDriver struct {
	inner  driver.Connector // nil if the wrapper hides it
	open   func(context.Context) (driver.Conn, error)
	logged *atomic.Int32
}

func (d loggingDriver) Driver() driver.Driver            { return d }
func (d loggingDriver) Open(string) (driver.Conn, error) { return nil, errors.ErrUnsupported }

func (d loggingDriver) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := d.open(ctx)
	if err != nil {
		return nil, err
	}
	return loggingConn{conn.(contextConn), d.logged}, nil
}

type contextConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type loggingConn struct {
	contextConn
	logged *atomic.Int32
}

func (c loggingConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	result, err := c.contextConn.ExecContext(ctx, query, args)
	return loggingResult{result, c.logged}, err
}

type loggingResult struct {
	driver.Result
	logged *atomic.Int32
}

func (r loggingResult) LastInsertId() (int64, error) {
	r.logged.Add(1)
	return r.Result.LastInsertId()
}

func TestLoggingDriverOfPostgreSQLSeesNoErrorInASuccessfulWrite(t *testing.T) {
	t.Parallel()
	dsn := testdb.Create(t, testdb.PGX).DSN
	ofPgx, ofPQ := stdlib.GetConnector(*testdb.Must(pgx.ParseConfig(dsn))(t)), testdb.Must(pq.NewConnector(dsn))(t)
	for name, wrapper := range map[string]loggingDriver{
		"pgx": {inner: ofPgx, open: ofPgx.Connect}, "pq": {inner: ofPQ, open: ofPQ.Connect}, "hidden": {open: ofPgx.Connect},
	} {
		wrapper.logged = new(atomic.Int32)
		j, query := joinStore(t, sql.OpenDB(wrapper)), "INSERT INTO "+name+" VALUES (1), (2)"
		testdb.Must(core.StoreOf(j.store).Database().ExecContext(t.Context(), "CREATE TABLE "+name+" (n integer)"))(t)
		write := func(ctx context.Context) error {
			result := testdb.Must(j.db.ExecContext(ctx, query))(t)
			_, err := result.LastInsertId()
			assert.ErrorContains(t, err, "not supported", name)
			rows, err := result.RowsAffected()
			assert.EqualValues(t, 2, rows, name)
			return err
		}
		if wrapper.inner != nil { // Otherwise, only a handler's store tells the handle its dialect.
			require.NoError(t, write(t.Context()))
		}
		require.NoError(t, errors.Join(j.handle(t.Context(), write), write(t.Context())))
		assert.Zero(t, wrapper.logged.Load(), name)
	}
}
