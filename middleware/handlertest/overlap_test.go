package handlertest_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// counter is a repository for a row that all messages share.
type counter struct {
	db    *sql.DB
	mu    sync.Mutex
	calls atomic.Int64
}

// overlappingCall is the call of a handler that TestOverlap makes while another transaction is open.
const overlappingCall = 3

type increment func(ctx context.Context, c *counter) error

// readAndWrite reads the counter with a locking clause, and writes it back.
func readAndWrite(lock string) increment {
	return func(ctx context.Context, c *counter) error {
		var n int
		if err := c.db.QueryRowContext(ctx, "SELECT n FROM counter WHERE id = 0 "+lock).Scan(&n); err != nil {
			return err
		}
		_, err := c.db.ExecContext(ctx, fmt.Sprintf("UPDATE counter SET n = %d WHERE id = 0", n+1))
		return err
	}
}

var withoutLock = readAndWrite("")

// optimistic fails if the counter has changed since it was read.
func optimistic(ctx context.Context, c *counter) error {
	var n int
	if err := c.db.QueryRowContext(ctx, "SELECT n FROM counter").Scan(&n); err != nil {
		return err
	}
	return c.exec(ctx, fmt.Sprintf("UPDATE counter SET n = %d WHERE n = %d", n+1, n))
}

// exec fails unless the statement changes a row.
func (c *counter) exec(ctx context.Context, statement string) error {
	err := ordering.RequireApplied(c.db.ExecContext(ctx, statement))
	if errors.Is(err, ordering.ErrStale) {
		return sql.ErrNoRows
	}
	return err
}

// overlapReport returns the errors of TestOverlap.
func overlapReport(t *testing.T, pool *sql.DB, handle increment) string {
	t.Helper()
	testdb.Exec(t, pool, "CREATE TABLE counter (id integer PRIMARY KEY, n integer)")
	testdb.Exec(t, pool, "INSERT INTO counter VALUES (0, 0)")
	c, r := &counter{db: middleware.JoinDB(pool)}, &recorder{TB: t}
	handler := func(msg *message.Message) error { return handle(msg.Context(), c) }
	handlertest.TestOverlap(r, pool, handler, newOrder, "SELECT SUM(n) FROM counter")
	return strings.Join(r.errors, "\n")
}

// checkOverlapReports passes the report for each handler on each database server to check.
func checkOverlapReports(t *testing.T, handlers map[string]increment, check func(t *testing.T, report string)) {
	t.Helper()
	for _, driver := range testdb.Remote {
		for name, handle := range handlers {
			t.Run(driver.Name+"/"+name, func(t *testing.T) {
				t.Parallel()
				check(t, overlapReport(t, testdb.Open(t, driver), handle))
			})
		}
	}
}

func TestOverlapFindsLostUpdates(t *testing.T) {
	t.Parallel()
	checkOverlapReports(t, map[string]increment{
		"no lock": withoutLock,
		"no lock, but a check of the affected rows": func(ctx context.Context, c *counter) error {
			var n int
			if err := c.db.QueryRowContext(ctx, "SELECT n FROM counter").Scan(&n); err != nil {
				return err
			}
			return c.exec(ctx, fmt.Sprintf("UPDATE counter SET n = %d", n+1))
		},
		"mutex": func(ctx context.Context, c *counter) error {
			c.mu.Lock()
			defer c.mu.Unlock()
			return withoutLock(ctx, c)
		},
		"second message is slow": func(ctx context.Context, c *counter) error {
			if c.calls.Add(1) == overlappingCall {
				time.Sleep(3 * time.Second)
			}
			return withoutLock(ctx, c)
		},
	}, func(t *testing.T, report string) { require.Contains(t, report, "an update is lost") })
}

func TestOverlapPassesCorrectLocks(t *testing.T) {
	t.Parallel()
	checkOverlapReports(t, map[string]increment{
		"FOR UPDATE": readAndWrite("FOR UPDATE"),
		"NOWAIT":     readAndWrite("FOR UPDATE NOWAIT"),
		"one statement": func(ctx context.Context, c *counter) error {
			return c.exec(ctx, "UPDATE counter SET n = n + 1")
		},
		"optimistic": optimistic,
		"serializable": func(ctx context.Context, c *counter) error {
			if _, err := middleware.JoinTx(ctx, sql.LevelSerializable); err != nil {
				return err
			}
			return withoutLock(ctx, c)
		},
	}, func(t *testing.T, report string) { require.Empty(t, report) })
}

// afterCreating first creates the counter if it is missing, which on PostgreSQL takes no lock.
func afterCreating(handle increment) increment {
	return func(ctx context.Context, c *counter) error {
		if _, err := c.db.ExecContext(ctx, "INSERT INTO counter VALUES (0, 0) ON CONFLICT DO NOTHING"); err != nil {
			return err
		}
		return handle(ctx, c)
	}
}

func TestOverlapJudgesHandlersThatCreateTheRowIfItIsMissing(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		handle    increment
		isCorrect bool
	}{
		"no lock": {handle: withoutLock},
		"no lock in a slow handler": {handle: func(ctx context.Context, c *counter) error {
			if c.calls.Add(1) > overlappingCall {
				time.Sleep(1200 * time.Millisecond)
			}
			return withoutLock(ctx, c)
		}},
		"FOR UPDATE": {readAndWrite("FOR UPDATE"), true},
		"NOWAIT":     {readAndWrite("FOR UPDATE NOWAIT"), true},
		"optimistic": {optimistic, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := testdb.Open(t, testdb.PGX)
			pool.SetMaxOpenConns(3)
			if report := overlapReport(t, pool, afterCreating(test.handle)); test.isCorrect {
				require.Empty(t, report)
			} else {
				require.Contains(t, report, "an update is lost")
			}
		})
	}
}

// The test's first event creates the row here, and so runs fewer statements than all later ones.
func TestOverlapJudgesAHandlerThatReturnsOnceItHasCreatedTheRow(t *testing.T) {
	t.Parallel()
	createOrIncrement := func(ctx context.Context, c *counter) error {
		if err := c.exec(ctx, "INSERT INTO counter VALUES (1, 1) ON CONFLICT DO NOTHING"); !errors.Is(err, sql.ErrNoRows) {
			return err
		}
		var n int
		if err := c.db.QueryRowContext(ctx, "SELECT n FROM counter WHERE id = 1").Scan(&n); err != nil {
			return err
		}
		return c.exec(ctx, fmt.Sprintf("UPDATE counter SET n = %d WHERE id = 1", n+1))
	}
	require.Contains(t, overlapReport(t, testdb.Open(t, testdb.PGX), createOrIncrement), "an update is lost")
}

// Each further try would cost two events from a stock that may be small.
func TestOverlapStopsPausingOnceTheSecondMessageWaits(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.PGX)
	require.Empty(t, overlapReport(t, pool, func(ctx context.Context, c *counter) error {
		return errors.Join(readAndWrite("FOR UPDATE")(ctx, c), c.exec(ctx, "SELECT 1"), c.exec(ctx, "SELECT 2"))
	}))
	var events int
	require.NoError(t, pool.QueryRow("SELECT n FROM counter").Scan(&events))
	require.Equal(t, 5, events)
}

func TestOverlapPassesAnAdvisoryLockOnTheSmallestPool(t *testing.T) {
	t.Parallel()
	pool := testdb.Open(t, testdb.PGX)
	pool.SetMaxOpenConns(3)
	require.Empty(t, overlapReport(t, pool, func(ctx context.Context, c *counter) error {
		return errors.Join(c.exec(ctx, "SELECT pg_advisory_xact_lock('counter'::regclass::bigint)"), withoutLock(ctx, c))
	}))
}

func TestOverlapFailsWhereItCannotJudge(t *testing.T) {
	t.Parallel()
	for want, handle := range map[string]increment{
		"has not changed": func(context.Context, *counter) error { return nil },
		"the same row": func(ctx context.Context, c *counter) error {
			return c.exec(ctx, fmt.Sprintf("INSERT INTO counter VALUES (%d, 1)", c.calls.Add(1)))
		},
		"a lock in memory": func(ctx context.Context, c *counter) error {
			c.mu.Lock()
			middleware.AfterCommit(ctx, c.mu.Unlock)
			return withoutLock(ctx, c)
		},
		"has dropped a message": func(ctx context.Context, c *counter) error {
			if c.calls.Add(1) > 1 {
				return ordering.ErrStale
			}
			return withoutLock(ctx, c)
		},
		"the handler's own error": func(ctx context.Context, c *counter) error {
			if c.calls.Add(1) == overlappingCall {
				return middleware.Permanent(errors.New("the handler's own error"))
			}
			return withoutLock(ctx, c)
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			require.Contains(t, overlapReport(t, testdb.Open(t, testdb.PGX), handle), want)
		})
	}
	t.Run("SQLite", func(t *testing.T) {
		require.Contains(t, overlapReport(t, testdb.Open(t, testdb.SQLite), withoutLock), "cannot judge on SQLite")
	})
	t.Run("small pool", func(t *testing.T) {
		pool := testdb.Open(t, testdb.PGX)
		pool.SetMaxOpenConns(2)
		require.Contains(t, overlapReport(t, pool, withoutLock), "SetMaxOpenConns")
	})
}
