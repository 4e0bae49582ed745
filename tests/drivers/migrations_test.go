package drivers_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// migration changes the result of a query, which stays valid.
type migration struct{ name, query, statement string }

var (
	addedColumn = migration{"added column", "SELECT * FROM customers", "ALTER TABLE customers ADD note text"}

	migrations = []migration{
		addedColumn,
		{"dropped column", "SELECT * FROM customers", "ALTER TABLE customers DROP fax"},
		{"renamed column", "SELECT * FROM customers", "ALTER TABLE customers RENAME fax TO phone"},
		{"wider view", "SELECT * FROM overview", "CREATE OR REPLACE VIEW overview AS SELECT id, fax FROM customers"},
		{"longer varchar", "SELECT name FROM customers", "ALTER TABLE customers ALTER name TYPE varchar(100)"},
		{"int to bigint", "SELECT balance FROM customers", "ALTER TABLE customers ALTER balance TYPE bigint"},
	}
)

// warmPool is a pool each of whose connections has prepared a query.
type warmPool struct {
	store *deduplicator.Store
	read  func(context.Context) error // It runs the query in a handler.
}

// poolWarmer opens a pool with this many connections.
type poolWarmer func(t *testing.T, database *testdb.Database, connections int, query string) warmPool

func closeRows(rows *sql.Rows, err error) error {
	if err != nil {
		return err
	}
	return errors.Join(rows.Close(), rows.Err())
}

// warmUp runs a query on each connection of db.
func warmUp(t *testing.T, db *sql.DB, connections int, query func(context.Context, *sql.Tx) (*sql.Rows, error)) warmPool {
	db.SetMaxOpenConns(connections)
	db.SetMaxIdleConns(connections)
	store := teststore.Open(t, db)
	for range connections {
		tx := testdb.Must(db.BeginTx(t.Context(), nil))(t)
		defer func() { require.NoError(t, tx.Rollback()) }()
		require.NoError(t, closeRows(query(t.Context(), tx)))
	}
	return warmPool{store, func(ctx context.Context) error { return closeRows(query(ctx, middleware.Tx(ctx))) }}
}

// cachedByPGX leaves the query to pgx's cache of statements.
func cachedByPGX(t *testing.T, database *testdb.Database, connections int, query string) warmPool {
	return warmUp(t, database.Open(t), connections, func(ctx context.Context, tx *sql.Tx) (*sql.Rows, error) {
		return tx.QueryContext(ctx, query)
	})
}

// preparedOnce prepares the query as a program does at its start.
func preparedOnce(t *testing.T, database *testdb.Database, connections int, query string) warmPool {
	db := database.Open(t)
	statement := testdb.Must(db.PrepareContext(t.Context(), query))(t)
	return warmUp(t, db, connections, func(ctx context.Context, tx *sql.Tx) (*sql.Rows, error) {
		return tx.StmtContext(ctx, statement).QueryContext(ctx)
	})
}

func cachedByAPgxpool(t *testing.T, database *testdb.Database, connections int, query string) warmPool {
	config := testdb.Must(pgxpool.ParseConfig(database.DSN))(t)
	config.MaxConns = int32(connections)
	pool := testdb.Must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(pool.Close)
	store := testdb.Must(pgxstore.Open(t.Context(), pool))(t)
	for range connections {
		conn := testdb.Must(pool.Acquire(t.Context()))(t)
		defer conn.Release()
		rows := testdb.Must(conn.Query(t.Context(), query))(t)
		rows.Close()
		require.NoError(t, rows.Err())
	}
	return warmPool{store, func(ctx context.Context) error {
		rows, _ := pgxstore.Tx(ctx).Query(ctx, query) // The rows have the error too.
		rows.Close()
		return rows.Err()
	}}
}

// migrated is a service whose handler reads the table customers, and then inserts its event into the table effects.
type migrated struct {
	*testing.T
	database           *testdb.Database
	admin              *sql.DB
	router             *message.Router
	broker             *aheadtest.Broker
	log                *logs.Recorder
	calls, deadLetters atomic.Int64
}

func newMigrated(t *testing.T, driver testdb.Driver) *migrated {
	s := &migrated{T: t, database: testdb.Create(t, driver), broker: aheadtest.NewSingleShard(), log: logs.NewRecorder()}
	s.admin, s.router = s.database.Open(t), message.NewDefaultRouter(logs.NewRecorder())
	testdb.Exec(t, s.admin, `CREATE TABLE customers (id int, name varchar(50), fax text, balance int);
		CREATE VIEW overview AS SELECT id FROM customers;
		CREATE TABLE effects (position serial, entity text, version int)`)
	return s
}

// Publish is the poison queue.
func (s *migrated) Publish(string, ...*message.Message) error { s.deadLetters.Add(1); return nil }

func (s *migrated) Close() error { return nil }

var migratedEntity = ordering.FromMetadata("entity")

func maxAttempts(n int) middleware.RetryOption {
	return middleware.Retry(middleware.RetryPolicy{MaxAttempts: n, ImmediateBackoff: time.Millisecond})
}

func (s *migrated) addMiddlewares(store *deduplicator.Store, retry middleware.FailureOption) {
	logger := middleware.Logger(s.log)
	s.router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, s, nil, "poison", retry, logger))(s),
		testdb.Must(middleware.NewPartitioning(migratedEntity, middleware.Concurrency(4), logger))(s),
		testdb.Must(middleware.NewDeduplication(store, bookingID, logger))(s))
}

func (s *migrated) addPlugin(store *deduplicator.Store, opts ...middleware.PluginOption) {
	s.router.AddPlugin(middleware.Deduplicate(store, bookingID,
		append(opts, middleware.KeepOrder(migratedEntity), middleware.Logger(s.log))...))
}

// handle sends some events of each entity, and runs the service until they are acked.
func (s *migrated) handle(read func(context.Context) error, entities, versions int) {
	for version := range versions {
		for entity := range entities {
			msg := message.NewMessage(fmt.Sprint(entity, "/", version), nil)
			msg.Metadata = message.Metadata{"id": msg.UUID, "entity": fmt.Sprint(entity), "version": fmt.Sprint(version)}
			s.broker.Send(msg)
		}
	}
	s.router.AddConsumerHandler("stock", "orders", s.broker, func(msg *message.Message) error {
		s.calls.Add(1)
		ctx := msg.Context()
		if err := read(ctx); err != nil {
			return fmt.Errorf("read the customers: %w", err)
		}
		const insert = "INSERT INTO effects (entity, version) VALUES ($1, $2::text::int)"
		_, err := middleware.Tx(ctx).ExecContext(ctx, insert, msg.Metadata["entity"], msg.Metadata["version"])
		return err
	})
	routers.Run(s, s.router)
	s.broker.AwaitAcks(s)
}

// wantEffectsInOrder checks that n events have each taken effect once, in order and without a complaint.
func (s *migrated) wantEffectsInOrder(n int) {
	s.Helper()
	require.Zero(s, s.deadLetters.Load())
	testdb.Want(s, s.admin, 0, "SELECT COUNT(*) FROM held_messages")
	testdb.Want(s, s.admin, n, "SELECT COUNT(*) FROM effects")
	testdb.Want(s, s.admin, n, `SELECT COUNT(*) FROM (
		SELECT version + 1 = row_number() OVER (PARTITION BY entity ORDER BY position) AS is_next FROM effects) AS e
		WHERE is_next`)
	require.Greater(s, int(s.calls.Load()), n, "no statement was outdated")
}

// A single attempt is allowed, so any failure that counted would set its event aside.
func TestMigrationThatKeepsTheSQLValidSetsNoEventAside(t *testing.T) {
	t.Parallel()
	const connections, entities, versions = 8, 4, 3
	pools := []struct {
		name   string
		driver testdb.Driver
		warm   poolWarmer
	}{
		{"pgx", testdb.PGX, cachedByPGX}, {"pgxpool", testdb.PGX, cachedByAPgxpool},
		{"prepared on pgx", testdb.PGX, preparedOnce}, {"prepared on pq", testdb.PQ, preparedOnce},
	}
	for mode, protect := range map[string]func(*migrated, *deduplicator.Store){
		"middlewares": func(s *migrated, store *deduplicator.Store) { s.addMiddlewares(store, maxAttempts(1)) },
		"plugin":      func(s *migrated, store *deduplicator.Store) { s.addPlugin(store, maxAttempts(1)) },
	} {
		for row, m := range migrations {
			for _, pool := range need.InTurn(row, pools) {
				t.Run(mode+"/"+m.name+"/"+pool.name, func(t *testing.T) {
					t.Parallel()
					s := newMigrated(t, pool.driver)
					warm := pool.warm(t, s.database, connections, m.query)
					protect(s, warm.store)
					testdb.Exec(t, s.admin, m.statement)
					s.handle(warm.read, entities, versions)
					s.wantEffectsInOrder(entities * versions)
					require.Empty(t, s.log.Errors())
				})
			}
		}
	}
}

// The pool has more connections than one attempt may close. But pgx prepares each of the handler's five queries again
// after it has failed.
func TestEventAfterAMigrationStaysOnItsConnectionInAQuietPool(t *testing.T) {
	t.Parallel()
	s := newMigrated(t, testdb.PGX)
	warm := warmUp(t, s.database.Open(t), 20, func(ctx context.Context, tx *sql.Tx) (*sql.Rows, error) {
		for id := range 4 {
			if err := closeRows(tx.QueryContext(ctx, fmt.Sprint(addedColumn.query, " WHERE id = ", id))); err != nil {
				return nil, err
			}
		}
		return tx.QueryContext(ctx, addedColumn.query)
	})
	s.addMiddlewares(warm.store, maxAttempts(1))
	testdb.Exec(t, s.admin, addedColumn.statement)
	s.handle(warm.read, 1, 1)
	s.wantEffectsInOrder(1)
}

// A service has many statements, and a migration makes each of them fail once on each connection.
func TestOutdatedStatementsAreNotBlamedOnSharedTransactions(t *testing.T) {
	t.Parallel()
	const events = 100
	s := newMigrated(t, testdb.PGX)
	s.addPlugin(teststore.Open(t, s.database.Open(t)), maxAttempts(1), middleware.Groups(4))
	s.handle(func(context.Context) error {
		if s.calls.Load()%10 == 0 {
			return &pgconn.PgError{Code: "0A000", Routine: "RevalidateCachedQuery"}
		}
		return nil
	}, 1, events)
	s.wantEffectsInOrder(events)
	require.Empty(t, s.log.Errors())
}

// The statement belongs to another pool, where it fails until a restart.
func TestOutdatedStatementThatNoConnectionCuresUsesUpTheAttempts(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		mark  func(error) error
		calls int
	}{
		"unmarked":   {func(err error) error { return err }, 2 * 15},
		"RetryAfter": {func(err error) error { return middleware.RetryAfter(err, time.Millisecond) }, 2},
		"Permanent":  {middleware.Permanent, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newMigrated(t, testdb.PQ)
			statement := testdb.Must(s.database.Open(t).PrepareContext(t.Context(), addedColumn.query))(t)
			s.addMiddlewares(teststore.Open(t, s.database.Open(t)), maxAttempts(2))
			testdb.Exec(t, s.admin, addedColumn.statement)
			s.handle(func(ctx context.Context) error { return row.mark(closeRows(statement.QueryContext(ctx))) }, 1, 1)
			require.EqualValues(t, 1, s.deadLetters.Load())
			require.EqualValues(t, row.calls, s.calls.Load())
		})
	}
}

// PostgreSQL has the same error code for an outdated statement and for SQL that it does not support.
func TestUnsupportedSQLIsNotTakenForAnOutdatedStatement(t *testing.T) {
	t.Parallel()
	s := newMigrated(t, testdb.PGX)
	s.addMiddlewares(teststore.Open(t, s.database.Open(t)), maxAttempts(2))
	s.handle(func(ctx context.Context) error {
		return closeRows(middleware.Tx(ctx).QueryContext(ctx, "SELECT DISTINCT id FROM customers FOR UPDATE"))
	}, 1, 1)
	require.ErrorContains(t, s.log.Errors()[0].Err, "0A000")
	require.EqualValues(t, 1, s.deadLetters.Load())
	require.EqualValues(t, 2, s.calls.Load())
}
