package drivers_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// joinedStore is a handle of JoinDB, and a store on its pool.
type joinedStore struct {
	db    *sql.DB
	store *deduplicator.Store
}

func joinStore(t *testing.T, pool *sql.DB) joinedStore {
	db := middleware.JoinDB(pool)
	t.Cleanup(func() { _ = db.Close() })
	return joinedStore{db, teststore.Open(t, db, deduplicator.MinimalTables())}
}

// handle calls handler in the transaction of a new message.
func (j joinedStore) handle(ctx context.Context, handler func(context.Context) error) error {
	_, err := core.StoreOf(j.store).Process(ctx, core.Claim{Handler: "prices", Key: rand.Text()}, func(ctx context.Context, tx *core.Tx) error {
		call := core.NewCall(tx)
		return call.End(ctx, handler(call.Context(ctx)))
	})
	return err
}

// preparer is a sql.DB, a sql.Conn or a sql.Tx.
type preparer interface {
	PrepareContext(ctx context.Context, query string) (*sql.Stmt, error)
}

type useStatement = func(context.Context, *sql.Stmt) error

func withPrepared(ctx context.Context, on preparer, query string, use useStatement) error {
	statement, err := on.PrepareContext(ctx, query)
	if err != nil {
		return err
	}
	return errors.Join(use(ctx, statement), statement.Close())
}

func executing[T any](value T) useStatement {
	return func(ctx context.Context, statement *sql.Stmt) error {
		_, err := statement.ExecContext(ctx, value)
		return err
	}
}

func (j joinedStore) inTx(ctx context.Context, work func(context.Context, *sql.Tx) error) error {
	return middleware.RunInTx(ctx, j.db, sql.LevelDefault, work)
}

func (j joinedStore) onConn(ctx context.Context, work func(*sql.Conn) error) error {
	conn, err := j.db.Conn(ctx)
	if err != nil {
		return err
	}
	return errors.Join(work(conn), conn.Close())
}

// waysToPrepare returns each way to prepare and use query that must behave as on the pool.
func (j joinedStore) waysToPrepare(query string, use useStatement) map[string]func(context.Context) error {
	ways := map[string]func(context.Context) error{
		"DB": func(ctx context.Context) error { return withPrepared(ctx, j.db, query, use) },
		"Conn": func(ctx context.Context) error {
			return j.onConn(ctx, func(conn *sql.Conn) error { return withPrepared(ctx, conn, query, use) })
		},
		"Conn, used after a transaction": func(ctx context.Context) error {
			return j.onConn(ctx, func(conn *sql.Conn) error {
				return withPrepared(ctx, conn, query, func(ctx context.Context, statement *sql.Stmt) error {
					tx, err := conn.BeginTx(ctx, nil)
					if err != nil {
						return err
					}
					return errors.Join(tx.Commit(), use(ctx, statement))
				})
			})
		},
	}
	for name, work := range map[string]func(context.Context, *sql.Tx) error{
		"Tx": func(ctx context.Context, tx *sql.Tx) error { return withPrepared(ctx, tx, query, use) },
		"Tx.Stmt": func(ctx context.Context, tx *sql.Tx) error {
			return withPrepared(ctx, j.db, query, func(ctx context.Context, statement *sql.Stmt) error {
				return use(ctx, tx.StmtContext(ctx, statement))
			})
		},
	} {
		transaction := func(ctx context.Context) error { return j.inTx(ctx, work) }
		ways[name] = transaction
		ways[name+" in a handler"] = func(ctx context.Context) error { return j.handle(ctx, transaction) }
	}
	return ways
}

// behindPgBouncer returns a pool whose connections change their session between any two transactions.
func behindPgBouncer(t *testing.T, database *testdb.Database, mode string) *sql.DB {
	pool := database.ThroughPgBouncer(t, "server_round_robin = 1").With(t, "default_query_exec_mode", mode).Open(t)
	for range 3 {
		tx := testdb.Must(pool.Begin())(t)
		defer func() { require.NoError(t, tx.Rollback()) }()
	}
	return pool
}

// onCachesOfPgx runs test with each set-up in which pgx remembers the types of a text.
func onCachesOfPgx(t *testing.T, test func(t *testing.T, j joinedStore)) {
	t.Parallel()
	for name, open := range map[string]func(*testing.T) *sql.DB{
		"default": func(t *testing.T) *sql.DB { return testdb.Open(t, testdb.PGX) },
		"cache_describe": func(t *testing.T) *sql.DB {
			return testdb.Create(t, testdb.PGX).With(t, "default_query_exec_mode", "cache_describe").Open(t)
		},
		"PgBouncer": func(t *testing.T) *sql.DB { return behindPgBouncer(t, testdb.Create(t, testdb.PGX), "cache_describe") },
		"pgxpool": func(t *testing.T) *sql.DB {
			pool := testdb.Must(pgxpool.New(t.Context(), testdb.Create(t, testdb.PGX).DSN))(t)
			t.Cleanup(pool.Close)
			return stdlib.OpenDBFromPool(pool)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, joinStore(t, open(t)))
		})
	}
}

const insertPrice = "INSERT INTO prices VALUES ($1);"

func TestPrepareThroughJoinDBSeesAWidenedColumn(t *testing.T) {
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		testdb.Exec(t, j.db, "CREATE TABLE prices (price integer)")
		testdb.Exec(t, j.db, insertPrice, 19)
		require.NoError(t, withPrepared(t.Context(), j.db, insertPrice, executing(19)))
		for name, insert := range j.waysToPrepare(insertPrice, executing(19)) {
			require.NoError(t, insert(t.Context()), name)
		}
		testdb.Exec(t, j.db, "ALTER TABLE prices ALTER price TYPE numeric")
		for name, insert := range j.waysToPrepare(insertPrice, executing(19.99)) {
			testdb.Exec(t, j.db, "DELETE FROM prices")
			require.NoError(t, insert(t.Context()), name)
			assert.Equal(t, 1999, testdb.Count(t, j.db, "SELECT (100 * SUM(price))::int FROM prices"), name)
		}
	})
}

func TestPrepareInAStepSeesTheSchemaOfItsTenant(t *testing.T) {
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		require.NoError(t, withPrepared(t.Context(), j.db, "SELECT $1::int", executing(1)))
		for range 3 {
			tenant := testdb.Create(t, testdb.PGX)
			pool := tenant.Open(t)
			testdb.Exec(t, pool, "CREATE TYPE size AS ENUM ('large'); CREATE TABLE shirts (size size)")
			step := func(ctx context.Context, tx *sql.Tx) error {
				_, err := tx.ExecContext(ctx, "SET LOCAL search_path = "+tenant.Name)
				return errors.Join(err, withPrepared(ctx, tx, "INSERT INTO shirts VALUES ($1)", executing("large")))
			}
			require.NoError(t, j.handle(t.Context(), func(ctx context.Context) error { return j.inTx(ctx, step) }))
			testdb.Want(t, pool, 1, "SELECT COUNT(*) FROM shirts")
		}
	})
}

func TestPrepareThroughJoinDBReportsAMistakeEachTime(t *testing.T) {
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		for range 2 {
			_, err := j.db.Prepare(insertPrice)
			assert.ErrorContains(t, err, `"prices" does not exist`)
		}
	})
}

// Each goroutine uses a statement that was prepared once, and then prepares its query in every way, also in handlers.
func TestPreparedStatementsServeGoroutinesBesideCancelledOnes(t *testing.T) {
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		const goroutines = 16
		testdb.Exec(t, j.db, "CREATE TABLE prices (price integer)")
		shared := testdb.Must(j.db.Prepare(insertPrice))(t)
		ways := j.waysToPrepare(insertPrice, executing(1))
		var all sync.WaitGroup
		for range goroutines {
			all.Go(func() {
				assert.NoError(t, executing(1)(t.Context(), shared))
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				cancelled := j.waysToPrepare(insertPrice, func(ctx context.Context, statement *sql.Stmt) error {
					all.Go(cancel)
					return executing(0)(ctx, statement)
				})
				for name, insert := range ways {
					_ = cancelled[name](ctx) // Its row does not change the sum.
					assert.NoError(t, insert(t.Context()), name)
				}
			})
		}
		all.Wait()
		require.NoError(t, shared.Close())
		testdb.Want(t, j.db, goroutines*(1+len(ways)), "SELECT SUM(price) FROM prices")
	})
}

// The long form has more queries than the handle remembers.
func TestManyStatementsThatArePreparedOnceWorkBehindPgBouncer(t *testing.T) {
	t.Parallel()
	db := joinStore(t, behindPgBouncer(t, testdb.Create(t, testdb.PGX), "cache_describe")).db
	statements := make([]*sql.Stmt, 200)
	if need.Long() {
		statements = make([]*sql.Stmt, 17_000)
	}
	for i := range statements {
		statements[i] = testdb.Must(db.Prepare(fmt.Sprint("SELECT $1::int + ", i)))(t)
	}
	for i, statement := range statements {
		var sum int
		require.NoError(t, errors.Join(statement.QueryRow(1).Scan(&sum), statement.Close()))
		require.Equal(t, 1+i, sum)
	}
}

func TestStatementThatJoinsRunInTxGoesAsText(t *testing.T) {
	t.Parallel()
	j := joinStore(t, behindPgBouncer(t, testdb.Create(t, testdb.PGX), "exec"))
	shared := testdb.Must(j.db.Prepare("SELECT $1::int"))(t) // Its name stays in one of the sessions.
	for range 6 {
		assert.NoError(t, j.inTx(t.Context(), func(ctx context.Context, _ *sql.Tx) error {
			return errors.Join(executing(1)(ctx, shared), withPrepared(ctx, j.db, "SELECT @n::int", executing(pgx.NamedArgs{"n": 1})))
		}))
	}
	require.NoError(t, shared.Close())
}

func TestPrepareWorksBehindPgBouncerIfTheServerListsNoStatements(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	testdb.Exec(t, database.Open(t), "CREATE TABLE pg_prepared_statements ()")
	database.Name += ", pg_catalog" // With this search path, the table hides the view.
	db := joinStore(t, behindPgBouncer(t, database, "cache_describe")).db
	for range 6 {
		require.NoError(t, withPrepared(t.Context(), db, "SELECT $1::int", executing(1)))
	}
}

// While rows are open, pgx cannot remove a named statement from the server.
func TestStatementThatIsClosedBeforeItsRowsDoesNotStayOnTheServer(t *testing.T) {
	const (
		query     = "SELECT $1::int"
		countLeft = "SELECT COUNT(*) FROM pg_prepared_statements WHERE statement = $1"
	)
	type session interface {
		preparer
		QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	}
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		require.NoError(t, withPrepared(t.Context(), j.db, query, executing(1)))
		closeEarly := func(ctx context.Context, on session) error {
			read, other := testdb.Must(on.PrepareContext(ctx, query))(t), testdb.Must(on.PrepareContext(ctx, query))(t)
			row := read.QueryRowContext(ctx, 7)
			var value, left int
			err := errors.Join(read.Close(), other.Close(), row.Scan(&value), on.QueryRowContext(ctx, countLeft, query).Scan(&left))
			assert.Equal(t, 7, value)
			assert.Zero(t, left)
			return err
		}
		transaction := func(ctx context.Context) error {
			return j.inTx(ctx, func(ctx context.Context, tx *sql.Tx) error { return closeEarly(ctx, tx) })
		}
		assert.NoError(t, transaction(t.Context()), "Tx")
		assert.NoError(t, j.handle(t.Context(), transaction), "Tx in a handler")
		assert.NoError(t, j.onConn(t.Context(), func(conn *sql.Conn) error { return closeEarly(t.Context(), conn) }), "Conn")
	})
}

// In this mode the handle adds a comment to the query, so a search for its text would miss the statement.
func TestEarlyCloseLeavesNoStatementAtAllInCacheDescribe(t *testing.T) {
	t.Parallel()
	const query = "SELECT $1::int"
	j := joinStore(t, testdb.Create(t, testdb.PGX).With(t, "default_query_exec_mode", "cache_describe").Open(t))
	require.NoError(t, withPrepared(t.Context(), j.db, query, executing(1)))
	var left int
	require.NoError(t, j.inTx(t.Context(), func(_ context.Context, tx *sql.Tx) error {
		statement := testdb.Must(tx.Prepare(query))(t)
		row := statement.QueryRow(1)
		_ = statement.Close()
		return errors.Join(row.Scan(new(int)), tx.QueryRow("SELECT COUNT(*) FROM pg_prepared_statements").Scan(&left))
	}))
	assert.Zero(t, left)
}

// Tx.Stmt takes no context, and the handle prepares the statement in that call.
func TestStatementThatWaitsForATableEndsWithItsTransaction(t *testing.T) {
	t.Parallel()
	j := joinStore(t, testdb.Open(t, testdb.PGX))
	testdb.Exec(t, j.db, "CREATE TABLE prices (price integer)")
	shared := testdb.Must(j.db.Prepare(insertPrice))(t)
	limit, unlock := context.WithTimeout(t.Context(), time.Minute)
	defer unlock()
	testdb.Must(testdb.Must(j.db.BeginTx(limit, nil))(t).Exec("LOCK TABLE prices"))(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	tx := testdb.Must(j.db.BeginTx(ctx, nil))(t)

	inserted := make(chan error, 1)
	go func() { inserted <- executing(1)(ctx, tx.Stmt(shared)) }()
	testdb.Await(t, j.db, 1, countWaitingForPrices)
	cancel()
	assert.Error(t, <-inserted)
	assert.NoError(t, limit.Err(), "the statement has waited until the table was unlocked")
}

const countWaitingForPrices = "SELECT COUNT(*) FROM pg_locks WHERE relation = 'prices'::regclass AND NOT granted"

// A driver can interrupt a Prepare only by closing the connection, which in a step is that of the message.
func TestHandlerCommitsAfterItsOptionalStepIsCancelledInPrepare(t *testing.T) {
	t.Parallel()
	j := joinStore(t, testdb.Open(t, testdb.PGX))
	testdb.Exec(t, j.db, "CREATE TABLE prices (price integer)")
	lock := testdb.Must(j.db.BeginTx(t.Context(), nil))(t)
	testdb.Must(lock.Exec("LOCK TABLE prices"))(t)

	attempts := 0
	require.NoError(t, j.handle(t.Context(), func(ctx context.Context) error {
		if attempts++; attempts > 1 {
			return errors.New("the first attempt has failed")
		}
		stepCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		step := testdb.Must(j.db.BeginTx(stepCtx, nil))(t)
		var preparing sync.WaitGroup
		preparing.Go(func() { _, _ = step.Prepare(insertPrice) })
		testdb.Await(t, j.db, 1, countWaitingForPrices)
		cancel()
		unlockErr := lock.Rollback()
		preparing.Wait()
		_, err := j.db.ExecContext(ctx, insertPrice, 7)
		return errors.Join(unlockErr, err)
	}))
	testdb.Want(t, j.db, 7, "SELECT SUM(price) FROM prices")
}

// queryHook is called when pgx is about to run a query.
type queryHook struct {
	multitracer.Tracer
	call func(query string)
}

func (h *queryHook) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	h.call(data.SQL)
	return ctx
}

type countingConn struct {
	net.Conn
	writes *atomic.Int32
}

func (c countingConn) Write(data []byte) (int, error) {
	c.writes.Add(1)
	return c.Conn.Write(data)
}

// lateCanceller is a handle on a pgxpool. It can end a call's context just before pgx would send insertPrice.
// The connection is then back in the pgxpool when the call returns, and may have another user.
type lateCanceller struct {
	joinedStore
	cancel context.CancelFunc
	writes atomic.Int32 // since pgx was last about to send insertPrice
}

func newLateCanceller(t *testing.T) *lateCanceller {
	l := &lateCanceller{}
	config := testdb.Must(pgxpool.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t)
	config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return countingConn{conn, &l.writes}, err
	}
	config.ConnConfig.Tracer = &queryHook{call: func(text string) {
		if text == insertPrice {
			l.writes.Store(0)
			l.cancel()
		}
	}}
	pool := testdb.Must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	l.joinedStore = joinStore(t, stdlib.OpenDBFromPool(pool))
	for _, conn := range pool.AcquireAllIdle(t.Context()) { // Open has used several, but later calls must share one.
		require.NoError(t, conn.Hijack().Close(t.Context()))
	}
	testdb.Exec(t, l.db, "CREATE TABLE prices (price integer)")
	return l
}

// insertAndCancel takes one of waysToPrepare.
func (l *lateCanceller) insertAndCancel(ctx context.Context, way string) error {
	ctx, l.cancel = context.WithCancel(ctx)
	return l.waysToPrepare(insertPrice, executing(0))[way](ctx)
}

func TestNothingIsSentAfterPgxHasRefusedACancelledStatement(t *testing.T) {
	t.Parallel()
	for way, want := range map[string]error{"DB": context.Canceled, "Conn, used after a transaction": sql.ErrConnDone} {
		l := newLateCanceller(t)
		assert.ErrorIs(t, l.insertAndCancel(t.Context(), way), want, way)
		assert.Zero(t, l.writes.Load(), way)
	}
}

func TestPrepareSeesAColumnThatWasWidenedAfterACancelledStatement(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"DB", "Conn", "Conn, used after a transaction"} {
		l := newLateCanceller(t)
		for name, insert := range l.waysToPrepare(insertPrice, executing(19.99)) {
			testdb.Exec(t, l.db, "DELETE FROM prices; ALTER TABLE prices ALTER price TYPE integer")
			require.Error(t, l.insertAndCancel(t.Context(), way))
			testdb.Exec(t, l.db, "ALTER TABLE prices ALTER price TYPE numeric")
			require.NoError(t, insert(t.Context()), "%s, then %s", way, name)
			assert.Equal(t, 1999, testdb.Count(t, l.db, "SELECT (100 * SUM(price))::int FROM prices"), "%s, then %s", way, name)
		}
	}
}
