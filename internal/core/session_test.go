package core_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// After a restart of the server, some drivers find out only at BEGIN that an idle connection is dead.
func TestDeadIdleConnectionsAreSkipped(t *testing.T) {
	t.Parallel()
	var dead atomic.Int32
	db := testdb.Hook(t, testdb.Open(t, testdb.SQLite), func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Begin && dead.Add(-1) >= 0 {
			return driver.ErrBadConn
		}
		return nil
	})
	store := open(t, db)
	db.SetMaxIdleConns(testdb.PoolSize)
	var idle []*sql.Conn
	for range testdb.PoolSize {
		idle = append(idle, must(db.Conn(t.Context()))(t))
	}
	for _, conn := range idle {
		noError(t, conn.Close())
	}
	dead.Store(testdb.PoolSize)
	works(t, store)
	require.Negative(t, dead.Load(), "the store has not met the dead connections")
}

// Closing the connection would delete the database, and SQLite has no session that could be ended.
func TestOverdueRollbackKeepsADatabaseInMemory(t *testing.T) {
	t.Parallel()
	db := must(sql.Open("sqlite", ":memory:"))(t)
	defer func() { noError(t, db.Close()) }()
	db.SetMaxOpenConns(1)
	var slow atomic.Bool
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	hooked := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Query == "SELECT 'slow'" && !slow.Swap(true) {
			cancel()
			time.Sleep(1500 * time.Millisecond) // The rollback waits for the statement, and is overdue after a second.
		}
		return nil
	})
	hooked.SetMaxOpenConns(1)
	store := open(t, hooked)
	_, err := core.StoreOf(store).Process(ctx, claimOf("slow"), func(ctx context.Context, tx *core.Tx) error {
		_, err := tx.ExecContext(context.WithoutCancel(ctx), "SELECT 'slow'")
		return err
	})
	require.Error(t, err)
	require.Equal(t, 1, hooked.Stats().OpenConnections, "the connection was closed")
}

func TestCommitThatTheDatabaseRefusesIsAnOrdinaryFailure(t *testing.T) {
	t.Parallel()
	onBothConnectors(t, func(t *testing.T, db *sql.DB, store *core.Store) {
		exec(t, db, `CREATE TABLE seats (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); CREATE TABLE books (n int);
			CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''the books do not balance''; END';
			CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON books INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse()`)
		for statement, cause := range map[string]string{
			"INSERT INTO seats VALUES (1), (1)": "seats_n_key",
			"INSERT INTO books VALUES (1)":      "the books do not balance",
		} {
			calls := 0
			_, err := store.Process(t.Context(), claimOf("a"), func(ctx context.Context, _ *core.Tx) error {
				calls++
				return access.Exec(ctx, statement)
			})
			require.ErrorContains(t, err, cause)
			require.NotContains(t, err.Error(), "ignore")
			require.Equal(t, 1, calls)
		}
		testdb.Want(t, db, 0, "SELECT COUNT(*) FROM processed_messages")
	})
}

// PgBouncer remembers a statement that the server has refused to prepare, and drops the client that prepares it again.
func TestConnectionIsReplacedAfterAnIgnoredError(t *testing.T) {
	t.Parallel()
	onBothConnectors(t, func(t *testing.T, db *sql.DB, store *core.Store) {
		db.SetMaxOpenConns(1)
		for _, returnsSecondError := range []bool{true, false} {
			var spoilt int
			_, err := store.Process(t.Context(), claimOf("a"), func(ctx context.Context, _ *core.Tx) error {
				return access.Run(ctx, func(tx access.Session) error {
					noError(t, tx.QueryRowContext(ctx, "SELECT pg_backend_pid()").Scan(&spoilt))
					_, _ = tx.ExecContext(ctx, "SELECT 1 / 0")
					_, err := tx.ExecContext(ctx, "SELECT CAST($1 AS int)", 1)
					require.True(t, sqldb.Spoilt(err))
					if returnsSecondError {
						return &core.WorkError{Err: err}
					}
					return nil
				})
			})
			require.ErrorContains(t, err, "did the handler ignore")
			require.NotEqual(t, spoilt, count(t, db, "SELECT pg_backend_pid()"))
		}
	})
}

// BEGIN travels with the claim here, whose wait is limited to five seconds.
func TestClaimWaitsForABusyPooler(t *testing.T) {
	t.Parallel()
	const serverConnections, busyFor = 3, 6 * time.Second
	pooled := testdb.Create(t, testdb.PGX).ThroughPgBouncer(t, "default_pool_size = 3")
	pooled.DSN += "&default_query_exec_mode=exec"
	db, others := openPipelined(t, pooled), pooled.Open(t)
	store := open(t, db)
	db.SetMaxIdleConns(0) // An idle connection would be pinged, and wait there.
	began := time.Now()
	for range serverConnections {
		busy := must(others.BeginTx(t.Context(), nil))(t)
		defer time.AfterFunc(busyFor, func() { _ = busy.Rollback() }).Stop()
	}
	works(t, store)
	require.GreaterOrEqual(t, time.Since(began), busyFor, "the claim has not had to wait")
}

func TestTransactionThatMySQLRefusesToEndLeavesThePool(t *testing.T) {
	t.Parallel()
	process := func(ctx context.Context, store *core.Store, work func(*core.Tx) error) error {
		_, err := store.Process(ctx, claimOf("a"), func(ctx context.Context, tx *core.Tx) error {
			return access.Run(ctx, func(access.Session) error { return work(tx) })
		})
		return err
	}
	processGroup := func(ctx context.Context, store *core.Store, work func(*core.Tx) error) error {
		claims := []core.Claim{claimOf("a"), claimOf("b")}
		return store.ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) {
			return len(claims), access.Run(tx.Context(ctx, &claims[0]), func(access.Session) error { return work(tx) })
		})
	}
	succeed, fail := func(*core.Tx) error { return nil }, func(*core.Tx) error { return sql.ErrNoRows }
	for name, tt := range map[string]struct {
		process func(context.Context, *core.Store, func(*core.Tx) error) error
		end     func(*core.Tx) error
	}{
		"commit": {process, succeed}, "rollback": {process, fail},
		"handler's commit":   {process, func(tx *core.Tx) error { return tx.Commit() }},
		"handler's rollback": {process, func(tx *core.Tx) error { return tx.Rollback() }},
		"group's commit":     {processGroup, succeed}, "group's rollback": {processGroup, fail},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			account := testdb.NewAccount(t, testdb.Create(t, testdb.MySQL))
			db := account.Open(t)
			store := open(t, db)
			exec(t, db, "CREATE TABLE visits (n int)")
			db.SetMaxOpenConns(1)
			require.Error(t, tt.process(t.Context(), core.StoreOf(store), func(tx *core.Tx) error {
				account.UseUp(t, testdb.Queries)
				return tt.end(tx)
			}))
			// On MariaDB, a login of the store's background work that overlaps Lift brings the old quota back.
			var err error
			wait.Until(t, "the end of the quota", func() bool {
				account.Lift(t)
				_, err = db.ExecContext(t.Context(), "INSERT INTO visits VALUES (1)")
				return !sqldb.OverQuota(err)
			})
			require.NoError(t, err)
			testdb.Want(t, account.Admin, 1, "SELECT COUNT(*) FROM visits")
			testdb.Want(t, account.Admin, 0, "SELECT COUNT(*) FROM processed_messages")
		})
	}
}

// Without a claim, the store does not know the server's session.
func TestTransactionWhoseClaimAndRollbackMySQLRefusesLeavesThePool(t *testing.T) {
	t.Parallel()
	account := testdb.NewAccount(t, testdb.Create(t, testdb.MySQL))
	var isArmed atomic.Bool
	connector := must(mysql.MySQLDriver{}.OpenConnector(account.DSN))(t)
	db := sql.OpenDB(sqlhook.Wrap(connector, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && e.InTx && isArmed.Swap(false) {
			account.UseUp(t, testdb.Queries)
			return sql.ErrNoRows
		}
		return nil
	}))
	defer func() { noError(t, db.Close()) }()
	store := open(t, db)
	exec(t, db, "CREATE TABLE visits (n int)")
	db.SetMaxOpenConns(1)
	isArmed.Store(true)
	_, err := core.StoreOf(store).Process(t.Context(), claimOf("a"), nothing)
	require.ErrorIs(t, err, core.ErrUnavailable)
	account.Lift(t)
	exec(t, db, "INSERT INTO visits VALUES (1)")
	testdb.Want(t, account.Admin, 1, "SELECT COUNT(*) FROM visits")
}

// opaqueConnector hides its driver's connections, as some tracers do.
type opaqueConnector struct{ driver.Connector }

type fullConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

func (c opaqueConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return struct{ fullConn }{conn.(fullConn)}, nil //nolint:forcetypeassert // It is pgx's.
}

func TestEventIsNotAckedAsDoneAfterARollbackStatement(t *testing.T) {
	t.Parallel()
	for name, openPool := range map[string]func(*testing.T, *testdb.Database) *sql.DB{
		"pgx":      func(t *testing.T, database *testdb.Database) *sql.DB { return database.Open(t) },
		"pgxstore": openPipelined,
		"wrapped": func(t *testing.T, database *testdb.Database) *sql.DB {
			return testdb.Hook(t, database.Open(t), func(context.Context, sqlhook.Event) error { return nil })
		},
		"hidden": func(t *testing.T, database *testdb.Database) *sql.DB {
			db := sql.OpenDB(opaqueConnector{stdlib.GetConnector(*must(pgx.ParseConfig(database.DSN))(t))})
			t.Cleanup(func() { _ = db.Close() })
			return db
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inEachMode(t, testdb.PGX, func(t *testing.T, m mode, database *testdb.Database) {
				s := newService(t, database, openPool(t, database))
				s.run(m, func(ctx context.Context) error {
					if s.calls.Load() == 1 {
						return statements(enter("sale"), "SAVEPOINT step", "ROLLBACK TO step")(ctx)
					}
					return statements(enter("sale"), "ROLLBACK")(ctx)
				})
				s.send(1)
				s.wantFailed(0)
				s.send(1)
				s.wantFailed(1)
				s.wantEntries(1, "sale")
			})
		})
	}
}

func TestEventIsNotAckedAsDoneInATransactionThatFollowsARollback(t *testing.T) {
	t.Parallel()
	for name, restart := range map[string]func(context.Context) error{
		"chained":       statements("ROLLBACK AND CHAIN"),
		"begun again":   statements("/* start; over */ rollback", "BEGIN"),
		"in one string": statements("ABORT; BEGIN"),
		"with an option": func(ctx context.Context) error {
			_, err := pgxstore.Tx(ctx).Exec(ctx, "ROLLBACK AND CHAIN", pgx.QueryExecModeSimpleProtocol)
			return err
		},
		"before a statement with values": func(ctx context.Context) error {
			_, err := pgxstore.Tx(ctx).Exec(ctx, "ROLLBACK AND CHAIN; SELECT $1::int", pgx.QueryExecModeSimpleProtocol, 7)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inEachMode(t, testdb.PGX, func(t *testing.T, m mode, database *testdb.Database) {
				s := newService(t, database, openPipelined(t, database))
				s.run(m, func(ctx context.Context) error {
					if s.calls.Load() == 1 {
						return statements(enter("sale"), "SAVEPOINT step", "ROLLBACK TO step", "SELECT 'text; rollback'")(ctx)
					}
					return errors.Join(statements(enter("sale"))(ctx), restart(ctx), statements(enter("fee"))(ctx))
				})
				s.send(1)
				s.wantFailed(0)
				s.send(1)
				s.wantFailed(1)
				s.wantEntries(1, "sale")
				s.wantEntries(0, "fee")
			})
		})
	}
}

// queriesByName is a [pgx.QueryRewriter] that replaces a name with its SQL.
type queriesByName map[string]string

func (q queriesByName) RewriteQuery(_ context.Context, _ *pgx.Conn, name string, args []any) (string, []any, error) {
	return q[name], args, nil
}

func TestHandlerThatOnlySeemsToRollItsClaimBackSucceeds(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		claim  core.Claim
		handle func(context.Context) error
	}{
		"rollback after a commit": {claimOf("a"), statements("COMMIT AND CHAIN", "ROLLBACK AND CHAIN")},
		"name of a statement": {core.Unrecorded("stock", "a"), func(ctx context.Context) error {
			_, prepareErr := pgxstore.Tx(ctx).Prepare(ctx, "abort", "SELECT $1::int")
			_, err := pgxstore.Tx(ctx).Exec(ctx, "abort", 7)
			return errors.Join(prepareErr, err)
		}},
		"name of a statement without parameters": {core.Unrecorded("stock", "a"), func(ctx context.Context) error {
			_, prepareErr := pgxstore.Tx(ctx).Prepare(ctx, "abort order", "SELECT 7")
			_, err := pgxstore.Tx(ctx).Exec(ctx, "abort order")
			return errors.Join(prepareErr, err)
		}},
		"name of a statement, with an option": {core.Unrecorded("stock", "a"), func(ctx context.Context) error {
			_, prepareErr := pgxstore.Tx(ctx).Prepare(ctx, "abort", "SELECT $1::int")
			_, err := pgxstore.Tx(ctx).Exec(ctx, "abort", pgx.QueryExecModeExec, 7)
			_, sqlErr := middleware.Tx(ctx).ExecContext(ctx, "abort", pgx.QueryExecModeExec, 7)
			return errors.Join(prepareErr, err, sqlErr)
		}},
		"name that is rewritten": {core.Unrecorded("stock", "a"), func(ctx context.Context) error {
			_, err := pgxstore.Tx(ctx).Exec(ctx, "abort", queriesByName{"abort": "SELECT 7"})
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store := core.StoreOf(open(t, openPipelined(t, testdb.Create(t, testdb.PGX))))
			must(store.Process(t.Context(), c.claim, func(ctx context.Context, tx *core.Tx) error {
				return errors.Join(c.handle(ctx), tx.Verify(ctx))
			}))(t)
		})
	}
}

func TestHeldMessageStaysAfterAChainedRollback(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := openPipelined(t, database)
	store := core.StoreOf(open(t, db))
	_, err := store.Process(t.Context(), heldClaim(t, store, "a"), func(ctx context.Context, tx *core.Tx) error {
		return errors.Join(statements("ROLLBACK AND CHAIN")(ctx), tx.Verify(ctx))
	})
	require.ErrorContains(t, err, "rolled back")
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
}

func TestHeldMessageStaysAfterARollbackStatement(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		store := core.StoreOf(open(t, db))
		_, err := store.Process(t.Context(), heldClaim(t, store, "a"), func(ctx context.Context, tx *core.Tx) error {
			return errors.Join(statements("ROLLBACK")(ctx), tx.Verify(ctx))
		})
		require.ErrorContains(t, err, "rolled back")
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
	})
}

// SQLite refuses the commit, but each further run would commit the later writes again.
func TestHandlerDoesNotRunAgainAfterSQLiteHasRolledBack(t *testing.T) {
	t.Parallel()
	for _, m := range []mode{asMiddlewares, asPlugin} {
		t.Run(string(m), func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.SQLite)
			s := newService(t, database, database.Open(t))
			s.attempts = 3
			s.run(m, func(ctx context.Context) error {
				if s.calls.Load() == 1 {
					return statements(enter("sale"), "COMMIT")(ctx)
				}
				return statements(enter("sale"), "ROLLBACK", enter("refund"))(ctx)
			})
			s.send(1)
			s.wantFailed(0)
			s.send(1)
			s.wantFailed(1)
			s.wantEntries(1, "sale")
			s.wantEntries(1, "refund")
		})
	}
}
