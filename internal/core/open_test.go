package core_test

import (
	"context"
	"database/sql"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// lockTable keeps all other sessions out of a table, until unlock or the end of the test.
func lockTable(t *testing.T, database *testdb.Database, table string) (unlock func()) {
	t.Helper()
	lock, release := "LOCK TABLES "+table+" WRITE", "UNLOCK TABLES"
	if database.Driver.Dialect == sqldb.PostgreSQL {
		lock, release = "BEGIN; LOCK TABLE "+table, "COMMIT"
	}
	conn := must(database.Open(t).Conn(t.Context()))(t)
	must(conn.ExecContext(t.Context(), lock))(t)
	unlock = sync.OnceFunc(func() {
		must(conn.ExecContext(context.Background(), release))(t)
		noError(t, conn.Close())
	})
	t.Cleanup(unlock)
	return unlock
}

// withLockTimeout returns a pool whose statements soon give up on a table's lock.
func withLockTimeout(t *testing.T, database *testdb.Database) *sql.DB {
	t.Helper()
	if database.Driver.Dialect == sqldb.MySQL {
		return database.With(t, "lock_wait_timeout", "1").Open(t)
	}
	return database.With(t, "lock_timeout", "50ms").Open(t)
}

// beforeRepeat returns a pool that calls do before each statement that has just been sent and got no result.
func beforeRepeat(t *testing.T, db *sql.DB, do func()) *sql.DB {
	t.Helper()
	unanswered := ""
	return testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && e.Query == unanswered {
			do()
		}
		if unanswered = ""; e.Step == sqlhook.Statement {
			unanswered = e.Query
		}
		return nil
	})
}

// The lock is real. Only the pauses between the attempts pass in virtual time.
func TestOpenOutwaitsALockDespiteALockTimeout(t *testing.T) {
	t.Parallel()
	for _, table := range []string{"schema_steps", "processed_messages", "scheduled_messages"} {
		t.Run(table, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				open(t, database.Open(t))
				unlock, mayUnlock := lockTable(t, database, table), make(chan struct{})
				go func() { // pgx can crash the process if a bubble uses a connection that was opened outside it.
					select {
					case <-mayUnlock:
						unlock()
					case <-t.Context().Done():
					}
				}()
				synctest.Test(t, func(t *testing.T) {
					repeats := 0
					works(t, open(t, beforeRepeat(t, withLockTimeout(t, database), func() {
						time.Sleep(time.Hour)
						if repeats++; repeats == 2 {
							close(mayUnlock)
						}
					})))
					require.GreaterOrEqual(t, repeats, 2, "the lock has not stopped Open")
				})
			})
		})
	}
}

func TestOpenThatEndsUnderALockNamesIt(t *testing.T) {
	t.Parallel()
	for _, table := range []string{"schema_steps", "processed_messages", "scheduled_messages"} {
		t.Run(table, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				open(t, database.Open(t))
				lockTable(t, database, table)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				_, err := deduplicator.Open(ctx, beforeRepeat(t, withLockTimeout(t, database), cancel))
				require.ErrorIs(t, err, deduplicator.ErrUnavailable)
				require.ErrorIs(t, err, context.Canceled)
				require.ErrorContains(t, err, ": another transaction keeps a table locked ("+table+")")
			})
		})
	}
}

func TestOpenThatEndsBeforeAnyLockTimeoutSuspectsALock(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	admin := database.Open(t)
	open(t, admin)
	lockTable(t, database, "processed_messages")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	db, result := database.Open(t), make(chan error, 1)
	go func() {
		_, err := deduplicator.Open(ctx, db)
		result <- err
	}()
	testdb.Await(t, admin, 1, "SELECT COUNT(*) FROM pg_locks WHERE relation = 'processed_messages'::regclass AND NOT granted")
	cancel()
	err := wait.Receive(t, "Open to return", result)
	require.ErrorIs(t, err, context.Canceled)
	require.ErrorContains(t, err, "the database is slow, or another transaction keeps a table locked (processed_messages)")
}

var (
	errLockTimeout      = &pgconn.PgError{Code: "55P03"}
	errStatementTimeout = &pgconn.PgError{Code: "57014"}
	errSerialization    = &pgconn.PgError{Code: "40001"}
)

// A lock can begin at any moment of Open.
func TestEachStatementOfOpenOutwaitsALock(t *testing.T) {
	t.Parallel()
	takesLock := regexp.MustCompile(`(FROM|INTO|UPDATE) "|pg_get_partkeydef|last_value`)
	database := testdb.Create(t, testdb.PGX)
	options := []deduplicator.Option{deduplicator.Retention(day), deduplicator.ReadHistory("stock", time.Now())}
	heldClaim(t, core.StoreOf(open(t, database.Open(t), options...)), "1")
	exec(t, database.Open(t), "ALTER TABLE entity_versions DROP CONSTRAINT entity_versions_pkey")
	synctest.Test(t, func(t *testing.T) {
		lockedUntil := map[string]time.Time{}
		store := open(t, testdb.Hook(t, database.Open(t), func(_ context.Context, e sqlhook.Event) error {
			if e.Step != sqlhook.Statement || !takesLock.MatchString(e.Query) {
				return nil
			}
			if lockedUntil[e.Query].IsZero() {
				lockedUntil[e.Query] = time.Now().Add(2 * time.Minute)
			}
			if time.Now().After(lockedUntil[e.Query]) {
				return nil
			}
			time.Sleep(time.Minute)
			return errLockTimeout
		}), options...)
		require.Greater(t, len(lockedUntil), 40)
		require.Equal(t, 1, strings.Count(strings.Join(store.Warnings(), "\n"), "lacks its primary key"))
	})
}

func TestOpenWaitsWithoutALimitOnlyForALock(t *testing.T) {
	t.Parallel()
	const probe, oldestKey = `"held_messages" WHERE 1 = 0`, "MIN(processed_at)"
	asService := func(ctx context.Context, db *sql.DB) error {
		_, err := deduplicator.Open(ctx, db, deduplicator.Retention(day), deduplicator.ReadHistory("stock", time.Now()))
		return err
	}
	asCommand := func(ctx context.Context, db *sql.DB) error { return asService(sqldb.Impatient(ctx), db) }
	asReader := func(ctx context.Context, db *sql.DB) error {
		_, err := core.OpenForReading(sqldb.Impatient(ctx), db, "")
		return err
	}
	for name, c := range map[string]struct {
		driver    testdb.Driver
		open      func(context.Context, *sql.DB) error
		statement string
		err       error
		waits     bool
		namesLock bool
	}{
		"lock timeout":                 {testdb.PGX, asService, probe, errLockTimeout, true, true},
		"statement timeout of a probe": {testdb.PGX, asService, probe, errStatementTimeout, true, true},
		"MySQL's timeout of a probe":   {testdb.PGX, asService, probe, &mysql.MySQLError{Number: 3024}, true, true},
		"statement timeout of a scan":  {testdb.PGX, asService, oldestKey, errStatementTimeout, false, false},
		"serialization failure":        {testdb.PGX, asService, probe, errSerialization, false, false},
		"SQLite":                       {testdb.SQLite, asService, probe, errLockTimeout, false, true},
		"command":                      {testdb.PGX, asCommand, probe, errLockTimeout, false, true},
		"reader, at a later step":      {testdb.PGX, asReader, `"scheduled_messages" WHERE 1 = 0`, errLockTimeout, false, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, c.driver)
			open(t, database.Open(t))
			synctest.Test(t, func(t *testing.T) {
				const limit = 10 * time.Minute
				ctx, cancel := context.WithTimeout(t.Context(), limit)
				defer cancel()
				var attempts atomic.Int64
				err := c.open(ctx, testdb.Hook(t, database.Open(t), func(_ context.Context, e sqlhook.Event) error {
					if e.Step == sqlhook.Statement && strings.Contains(e.Query, c.statement) {
						attempts.Add(1)
						return c.err
					}
					return nil
				}))
				require.ErrorIs(t, err, c.err)
				require.Equal(t, c.waits, ctx.Err() != nil, err)
				require.Equal(t, c.namesLock, strings.Contains(err.Error(), "keeps a table locked"), err)
				require.Less(t, attempts.Load(), int64(3*limit/time.Second), "Open spins")
				if c.namesLock {
					require.NotErrorIs(t, err, deduplicator.ErrSchema, "permissions are blamed")
				}
			})
		})
	}
}
