package drivers_test

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// These tests are about a known query: one that has been prepared through the handle before.

const (
	insertOne   = "INSERT INTO prices (price) VALUES (1)"
	countPrices = "SELECT COUNT(*) FROM prices"
)

// knownRig has the table prices, and a handle that knows insertOne.
type knownRig struct {
	joinedStore
	pool *sql.DB

	// limit ends what would otherwise wait for ever.
	limit context.Context
}

func newKnownRig(t *testing.T, pool *sql.DB) knownRig {
	j := joinStore(t, pool)
	testdb.Exec(t, pool, "CREATE TABLE prices (price integer)")
	require.NoError(t, testdb.Must(j.db.Prepare(insertOne))(t).Close())
	limit, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return knownRig{j, pool, limit}
}

// onKnown runs test on each driver, and on pgx in each of its other modes and on a pgxpool.
func onKnown(t *testing.T, drivers []testdb.Driver, test func(t *testing.T, r knownRig)) {
	t.Parallel()
	run := func(name string, open func(*testing.T) *sql.DB) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newKnownRig(t, open(t)))
		})
	}
	for _, driver := range drivers {
		run(driver.Name, func(t *testing.T) *sql.DB { return testdb.Open(t, driver) })
	}
	for _, mode := range []string{"cache_describe", "describe_exec", "exec", "simple_protocol"} {
		run(mode, func(t *testing.T) *sql.DB {
			return testdb.Create(t, testdb.PGX).With(t, "default_query_exec_mode", mode).Open(t)
		})
	}
	run("pgxpool", func(t *testing.T) *sql.DB { return stdlib.OpenDBFromPool(pgxpoolOfFour(t)) })
}

func pgxpoolOfFour(t *testing.T) *pgxpool.Pool {
	pool := testdb.Must(pgxpool.New(t.Context(), testdb.Create(t, testdb.PGX).DSN+"&pool_max_conns=4"))(t)
	t.Cleanup(pool.Close)
	return pool
}

var (
	driversOfServers = []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL}
	everyDriver      = []testdb.Driver{testdb.PGX, testdb.PQ, testdb.MySQL, testdb.SQLite, testdb.SQLite3}
)

// runWith gives only the statement's run a context, as a repository on sqlx's Preparex does.
func runWith(ctx context.Context, args ...any) useStatement {
	return func(_ context.Context, statement *sql.Stmt) error {
		_, err := statement.ExecContext(ctx, args...)
		return err
	}
}

// insertFour prepares insertOne in four ways that take no context, and runs it with ctx.
func (r knownRig) insertFour(ctx context.Context) error {
	return errors.Join(
		withPrepared(context.Background(), r.db, insertOne, runWith(ctx)),
		withPrepared(context.TODO(), r.db, insertOne, runWith(ctx)),
		r.inTx(ctx, func(ctx context.Context, tx *sql.Tx) error {
			onTx := func(_ context.Context, statement *sql.Stmt) error { return runWith(ctx)(ctx, tx.Stmt(statement)) }
			return errors.Join(
				withPrepared(context.Background(), tx, insertOne, runWith(ctx)),
				withPrepared(context.Background(), r.db, insertOne, onTx))
		}))
}

func TestMigrationRunsBesideAHandlerThatPreparesAKnownQuery(t *testing.T) {
	onKnown(t, driversOfServers, func(t *testing.T, r knownRig) {
		countWaiting := countWaitingForPrices
		if core.StoreOf(r.store).Database().Dialect == sqldb.MySQL {
			countWaiting = "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'"
		}
		var migrating sync.WaitGroup
		defer migrating.Wait()
		require.NoError(t, r.handle(r.limit, func(ctx context.Context) error {
			testdb.Must(r.db.ExecContext(ctx, insertOne))(t)
			migrating.Go(func() {
				_, err := r.pool.ExecContext(r.limit, "ALTER TABLE prices ADD note text")
				assert.NoError(t, err)
			})
			testdb.Await(t, r.pool, 1, countWaiting)
			return r.insertFour(ctx)
		}))
		migrating.Wait()
		testdb.Want(t, r.pool, 5, countPrices+" WHERE note IS NULL")
	})
}

func TestKnownQueryNeedsNoSecondConnectionAndSharesTheFateOfItsMessage(t *testing.T) {
	onKnown(t, everyDriver, func(t *testing.T, r knownRig) {
		r.pool.SetMaxOpenConns(1)
		require.NoError(t, r.handle(r.limit, r.insertFour))
		require.ErrorIs(t, r.handle(r.limit, func(ctx context.Context) error {
			assert.NoError(t, r.insertFour(ctx))
			return assert.AnError
		}), assert.AnError)
		testdb.Want(t, r.pool, 4, countPrices)
		require.NoError(t, r.insertFour(r.limit), "outside a handler")
		testdb.Want(t, r.pool, 8, countPrices)
	})
}

func TestKnownQueryReportsAMissingTableAtOnceOnlyWithAContext(t *testing.T) {
	t.Parallel()
	testdb.On(t, driversOfServers, func(t *testing.T, database *testdb.Database) {
		r := newKnownRig(t, database.Open(t))
		testdb.Exec(t, r.pool, "DROP TABLE prices")
		_, err := r.db.PrepareContext(r.limit, insertOne)
		assert.ErrorContains(t, err, "prices")
		_, err = testdb.Must(r.db.Prepare(insertOne))(t).Exec()
		assert.ErrorContains(t, err, "prices")
		for range 2 {
			_, err = r.db.Prepare(countPrices)
			assert.ErrorContains(t, err, "prices", "a query that has failed is not known")
		}
	})
}

func TestKnownQueryIsRefusedOnATransactionThatWasBegunOutsideItsHandler(t *testing.T) {
	onKnown(t, driversOfServers, func(t *testing.T, r knownRig) {
		require.NoError(t, r.handle(r.limit, func(ctx context.Context) error {
			tx, none := testdb.Must(r.db.Begin())(t), context.Background()
			assert.ErrorContains(t, withPrepared(ctx, tx, insertOne, runWith(none)), "begun without it")
			assert.ErrorContains(t, withPrepared(none, tx, insertOne, runWith(ctx)), "begun without it")
			return tx.Commit()
		}))
		testdb.Want(t, r.pool, 0, countPrices)
	})
}

func TestKnownQueryThatWaitsForATableEndsWithTheContextOfItsRun(t *testing.T) {
	onKnown(t, []testdb.Driver{testdb.PGX}, func(t *testing.T, r knownRig) {
		shared := testdb.Must(r.db.Prepare(insertOne))(t)
		testdb.Must(testdb.Must(r.pool.BeginTx(r.limit, nil))(t).Exec("LOCK TABLE prices"))(t)
		tx := testdb.Must(r.db.Begin())(t)
		defer func() { _ = tx.Rollback() }()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		inserted := make(chan error, 1)
		go func() { inserted <- runWith(ctx)(ctx, tx.Stmt(shared)) }()
		testdb.Await(t, r.pool, 1, countWaitingForPrices)
		cancel()
		assert.Error(t, <-inserted)
		assert.NoError(t, r.limit.Err(), "the statement has waited until the table was unlocked")
	})
}

func TestKnownQuerySeesAWidenedColumn(t *testing.T) {
	onCachesOfPgx(t, func(t *testing.T, j joinedStore) {
		none := context.Background()
		insertThree := func(price float64) {
			step := func(ctx context.Context, tx *sql.Tx) error {
				return withPrepared(none, tx, insertPrice, runWith(ctx, price))
			}
			require.NoError(t, withPrepared(none, j.db, insertPrice, executing(price)))
			require.NoError(t, j.inTx(none, step))
			require.NoError(t, j.handle(t.Context(), func(ctx context.Context) error { return j.inTx(ctx, step) }))
		}
		testdb.Exec(t, j.db, "CREATE TABLE prices (price integer)")
		insertThree(19)
		testdb.Exec(t, j.db, "ALTER TABLE prices ALTER price TYPE numeric")
		insertThree(19.99)
		testdb.Want(t, j.db, 3, countPrices+" WHERE price = 19.99")
	})
}

// The handle cannot detect pgx's mode in a transaction, so a later Prepare must still do that.
func TestQueryThatWasFirstPreparedInATransactionWorksBehindPgBouncer(t *testing.T) {
	t.Parallel()
	const query = "SELECT $1::int"
	j, none := joinStore(t, behindPgBouncer(t, testdb.Create(t, testdb.PGX), "cache_describe")), context.Background()
	require.NoError(t, j.inTx(none, func(_ context.Context, tx *sql.Tx) error { return withPrepared(none, tx, query, executing(1)) }))
	for range 6 {
		require.NoError(t, withPrepared(none, j.db, query, executing(1)))
	}
}

func TestKnownCopyOfLibPQStoresItsRows(t *testing.T) {
	t.Parallel()
	r := newKnownRig(t, testdb.Open(t, testdb.PQ))
	copyTwo := func(ctx context.Context) error {
		return r.inTx(ctx, func(_ context.Context, tx *sql.Tx) error {
			return withPrepared(context.Background(), tx, "COPY prices FROM STDIN", func(ctx context.Context, rows *sql.Stmt) error {
				return errors.Join(executing(1)(ctx, rows), executing(2)(ctx, rows), runWith(ctx)(ctx, rows))
			})
		})
	}
	require.NoError(t, errors.Join(copyTwo(r.limit), copyTwo(r.limit), r.handle(r.limit, copyTwo)))
	testdb.Want(t, r.pool, 6, countPrices)
}
