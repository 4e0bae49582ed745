package core_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

const (
	// markAsCounted needs the row that lockEntries locks.
	markAsCounted = "UPDATE entries SET kind = 'counted' WHERE kind IN ('locked', 'migrated')"

	catchEveryError = "WHEN OTHERS THEN RETURN NULL;"
)

// addTrigger makes each sale run markAsCounted, with the given clauses for its errors.
func addTrigger(t *testing.T, db *sql.DB, exceptions string) {
	t.Helper()
	exec(t, db, "CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "+markAsCounted+
		"; RETURN NULL; EXCEPTION "+exceptions+" END $$")
	exec(t, db, "CREATE TRIGGER mark AFTER INSERT ON entries FOR EACH ROW WHEN (NEW.kind = 'sale') EXECUTE FUNCTION mark()")
}

// inModesWithAClaim is inEachMode without stale rejection alone.
func inModesWithAClaim(t *testing.T, driver testdb.Driver, test func(t *testing.T, m mode, database *testdb.Database)) {
	t.Helper()
	for _, m := range []mode{asMiddlewares, asPlugin} {
		t.Run(driver.Name+"/"+string(m), func(t *testing.T) {
			t.Parallel()
			test(t, m, testdb.Create(t, driver))
		})
	}
}

// wantWholeEffectAfterALock sends an event whose handler sells and runs markAsCounted, and locks the row until the
// handler's first call has ended.
func (s *service) wantWholeEffectAfterALock(database *testdb.Database) {
	s.Helper()
	unlock := lockEntries(s.T, database, true)
	s.send(1)
	wait.Until(s, "the end of the first call", func() bool {
		hasEnded := count(s, s.admin, "SELECT COUNT(*) FROM processed_messages") > 0 || s.poisoned.Load() > 0
		return hasEnded || s.calls.Load() > 1
	})
	unlock()
	s.wantFailed(0)
	s.wantEntries(1, "sale")
	s.wantEntries(1, "counted")
}

func TestTriggerThatCatchesEveryErrorKeepsItsWriteThroughALongLock(t *testing.T) {
	t.Parallel()
	inModesWithAClaim(t, testdb.PGX, func(t *testing.T, m mode, database *testdb.Database) {
		s := newService(t, database, database.Open(t))
		core.SetLockLimit(core.StoreOf(s.store), 2*time.Second)
		addTrigger(t, s.admin, catchEveryError)
		s.run(m, statements(enter("sale")))
		s.wantWholeEffectAfterALock(database)
	})
}

// storeWithTrigger is storeWithLockedRow with addTrigger.
func storeWithTrigger(t *testing.T, database *testdb.Database, exceptions string) (store *core.Store, unlock func()) {
	t.Helper()
	store, admin := core.StoreOf(open(t, database.Open(t))), database.Open(t)
	core.SetLockLimit(store, time.Second)
	exec(t, admin, "CREATE TABLE entries (kind varchar(40))")
	addTrigger(t, admin, exceptions)
	return store, lockEntries(t, database, true)
}

func sell(ctx context.Context, _ *core.Tx) error { return statements(enter("sale"))(ctx) }

// The store has no connection with which it could see the wait.
func TestTriggerThatCatchesEveryErrorKeepsItsWriteInAFullPool(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	store, unlock := storeWithTrigger(t, database, catchEveryError)
	admin, claim := database.Open(t), waiting("a")
	store.DB().SetMaxOpenConns(1)

	_, err := store.Process(t.Context(), claim, sell)
	unlock()
	require.ErrorIs(t, err, core.ErrUnavailable)

	require.True(t, must(store.Process(t.Context(), claim, sell))(t))
	testdb.Want(t, admin, 2, "SELECT COUNT(*) FROM entries WHERE kind IN ('sale', 'counted')")
}

func TestWorkThatOutlastsTheLockLimitWithoutALockCommits(t *testing.T) {
	t.Parallel()
	const limit = 3 * time.Second
	slowStatement := statements("SELECT pg_sleep(3.5)")
	slowCall := func(ctx context.Context) error { async.Pause(ctx, limit+limit/6); return nil }
	for name, tt := range map[string]struct {
		work              func(context.Context) error
		connections, runs int
	}{
		"slow statement":                {slowStatement, testdb.PoolSize, 1},
		"slow call in a full pool":      {slowCall, 1, 1},
		"slow statement in a full pool": {slowStatement, 1, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, claim := core.StoreOf(open(t, testdb.Open(t, testdb.PGX))), waiting("a")
			core.SetLockLimit(store, limit)
			store.DB().SetMaxOpenConns(tt.connections)
			work := func(ctx context.Context, _ *core.Tx) error { return tt.work(ctx) }
			for range tt.runs - 1 {
				_, err := store.Process(t.Context(), claim, work)
				require.ErrorIs(t, err, core.ErrUnavailable)
			}
			require.True(t, must(store.Process(t.Context(), claim, work))(t))
		})
	}
}

func TestSlowStatementThatTimesOutIsNotTakenForAWait(t *testing.T) {
	t.Parallel()
	for _, connections := range []int{1, testdb.PoolSize} {
		store := core.StoreOf(open(t, testdb.Open(t, testdb.PGX)))
		store.DB().SetMaxOpenConns(connections)
		ctx, cancel := context.WithTimeout(t.Context(), shortAttempt)
		_, err := store.Process(ctx, waiting("a"), func(ctx context.Context, _ *core.Tx) error {
			return statements("SELECT pg_sleep(10)")(ctx)
		})
		cancel()
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, core.ErrUnavailable)
	}
}

// Each query's timeout is shorter than the store's patience.
func TestQueryWhoseOwnContextEndsDuringALockUsesNoAttempt(t *testing.T) {
	t.Parallel()
	for name, report := range map[string]func(error) error{
		"returned": func(err error) error { return err },
		"hidden":   func(error) error { return errors.New("the sale has failed") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, unlock := storeWithLockedRow(t, testdb.Create(t, testdb.PGX))
			defer unlock()
			core.SetLockLimit(store, time.Minute)
			_, err := store.Process(t.Context(), waiting("a"), func(ctx context.Context, _ *core.Tx) error {
				ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
				defer cancel()
				return &core.WorkError{Err: report(touchAndSell(ctx))}
			})
			require.True(t, core.Raised(err, core.ErrUnavailable), err)
		})
	}
}

// waitInAQueue waits for one lock after the other, as for a row whose holders change. Each wait takes 400 ms.
func waitInAQueue(ctx context.Context, t *testing.T, db *sql.DB, length time.Duration) error {
	t.Helper()
	holder := must(db.Conn(ctx))(t)
	defer func() { _ = holder.Close() }()
	const turn = 400 * time.Millisecond
	for i := range length / turn {
		lock := fmt.Sprintf("(current_schema()::regnamespace::int, %d)", i)
		must(holder.ExecContext(ctx, "SELECT pg_advisory_lock"+lock))(t)
		var release sync.WaitGroup
		release.Go(func() {
			time.Sleep(turn)
			_, err := holder.ExecContext(ctx, "SELECT pg_advisory_unlock"+lock)
			assert.NoError(t, err)
		})
		err := statements("SELECT pg_advisory_xact_lock" + lock)(ctx)
		release.Wait()
		if err != nil {
			return err
		}
	}
	return nil
}

func TestHandlerWithManyShortWaitsRunsOnce(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	store := core.StoreOf(open(t, database.Open(t)))
	core.SetLockLimit(store, 4*time.Second)
	must(store.Process(t.Context(), waiting("a"), func(ctx context.Context, _ *core.Tx) error {
		return waitInAQueue(ctx, t, database.Open(t), 5*time.Second)
	}))(t)
}

// The message gets its row late, and times out in the slow call that follows.
func TestTimeoutAfterAQueueForARowUsesAnAttemptOnlyIfTheHandlerHadItsTime(t *testing.T) {
	t.Parallel()
	for queueing, isExcused := range map[time.Duration]bool{10 * time.Second: true, 1200 * time.Millisecond: false} {
		t.Run(queueing.String(), func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			ctx, timeOut := context.WithCancelCause(t.Context())
			defer timeOut(nil)
			store := core.StoreOf(open(t, database.Open(t)))
			core.SetLockLimit(store, 3*time.Second)
			_, err := store.Process(ctx, waiting("a"), func(ctx context.Context, _ *core.Tx) error {
				noError(t, waitInAQueue(ctx, t, database.Open(t), queueing))
				time.Sleep(max(2500*time.Millisecond, 7*time.Second-queueing))
				timeOut(context.DeadlineExceeded)
				return ctx.Err()
			})
			require.Equal(t, isExcused, core.Raised(err, core.ErrLocked), err)
		})
	}
}

// Another waiter is first in the queue, and PostgreSQL names only that one as the blocker.
func TestErrorOfALongWaitNamesTheSessionThatHoldsTheLock(t *testing.T) {
	t.Parallel()
	for _, lockTimeout := range []string{"the store's", "4s"} {
		t.Run(lockTimeout, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			admin := database.Open(t)
			if lockTimeout == "4s" {
				database = database.With(t, "lock_timeout", lockTimeout)
			}
			store := core.StoreOf(open(t, database.Open(t)))
			exec(t, admin, "CREATE TABLE entries AS SELECT 'locked' AS kind")
			var waiter sync.WaitGroup
			defer waiter.Wait()
			holder, pid := must(admin.BeginTx(t.Context(), nil))(t), 0
			defer func() { _ = holder.Rollback() }()
			noError(t, holder.QueryRowContext(t.Context(), "SELECT pg_backend_pid() FROM entries FOR UPDATE").Scan(&pid))
			waiter.Go(func() { _, _ = admin.ExecContext(t.Context(), markAsCounted) })
			testdb.Await(t, admin, 1, "SELECT COUNT(*) FROM pg_locks WHERE relation = 'entries'::regclass AND locktype = 'tuple'")

			_, err := store.Process(t.Context(), waiting("a"), func(ctx context.Context, _ *core.Tx) error { return touchAndSell(ctx) })

			require.ErrorIs(t, err, core.ErrUnavailable)
			require.Regexp(t, fmt.Sprintf(`session with pid %d\b`, pid), err.Error())
		})
	}
}

func TestPatientMessageStopsWaitingWhenItsShardIsReleased(t *testing.T) {
	t.Parallel()
	inModesWithAClaim(t, testdb.PGX, func(t *testing.T, m mode, database *testdb.Database) {
		s := newService(t, database, database.Open(t))
		s.timeout = time.Hour
		core.SetLockLimit(core.StoreOf(s.store), time.Second)
		s.run(m, touchAndSell)
		unlock := lockEntries(t, database, true)
		s.send(1)
		wait.Until(t, "the second call, which has no limit", func() bool { return s.calls.Load() > 1 })
		s.broker.Release(0)
		wait.Until(t, "a call after the release", func() bool { return s.calls.Load() > 2 })
		unlock()
		s.wantFailed(0)
		s.wantEntries(1, "sale")
	})
}

// A pool's hook can give each connection a tenant's role, which may not signal the sessions of the role that has logged in.
func TestStoreEndsStatementsUnderARoleThatOpenHasNotSeen(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	store, unlock := storeWithLockedRow(t, database)
	defer unlock()
	core.SetLockLimit(store, 6*time.Second)
	role := teststore.WriterRole(t, database)
	var conns []*sql.Conn
	for range testdb.PoolSize {
		conns = append(conns, must(store.DB().Conn(t.Context()))(t))
	}
	for _, conn := range conns {
		must(conn.ExecContext(t.Context(), "SET ROLE "+role))(t)
		noError(t, conn.Close())
	}

	_, err := store.Process(t.Context(), waiting("cancelled"), func(ctx context.Context, _ *core.Tx) error {
		err := statements("SET LOCAL lock_timeout = '30s'", markAsCounted)(ctx)
		assert.False(t, sqldb.Locked(err), "the lock timeout has ended the wait")
		return err
	})
	require.ErrorIs(t, err, core.ErrUnavailable)

	ctx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	_, err = store.Process(ctx, claimOf("terminated"), func(ctx context.Context, _ *core.Tx) error {
		time.AfterFunc(200*time.Millisecond, func() { timeOut(context.DeadlineExceeded) })
		return statements("SELECT pg_sleep(30)")(context.WithoutCancel(ctx))
	})
	require.ErrorContains(t, err, "57P01") // admin_shutdown
}

// This is the price that Groups states, and the remedy that the manual gives.
func TestTriggerInAGroupMustLetTheLockTimeoutThrough(t *testing.T) {
	t.Parallel()
	for exceptions, commits := range map[string]bool{
		catchEveryError: true, "WHEN lock_not_available THEN RAISE; " + catchEveryError: false,
	} {
		database := testdb.Create(t, testdb.PGX)
		store, unlock := storeWithTrigger(t, database, exceptions)
		err := store.ProcessGroup(t.Context(), claimsOf("sale", 2), func(tx *core.Tx) (int, error) {
			_, err := tx.ExecContext(t.Context(), enter("sale"))
			return 2, err
		})
		unlock()
		require.Equal(t, commits, err == nil, err)
		require.Equal(t, !commits, sqldb.Locked(err), err)
	}
}
