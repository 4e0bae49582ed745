package drivers_test

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// cancelRig has a store on PostgreSQL whose cancellations are held back, and a migration that locks the table points.
type cancelRig struct {
	*testing.T
	admin *sql.DB
	store *core.Store
	claim core.Claim

	migration *sql.Tx
	pid       atomic.Int64 // of the message's session

	isCancelling atomic.Bool
	letCancel    func()
}

func newCancelRig(t *testing.T, admin *sql.DB, dsn string) *cancelRig {
	t.Helper()
	r := &cancelRig{T: t, admin: admin, claim: core.WithLockWait(teststore.Claim("a"), new(core.LockWait))}
	mayCancel := make(chan struct{})
	r.letCancel = sync.OnceFunc(func() { close(mayCancel) })
	connector := stdlib.GetConnector(*testdb.Must(pgx.ParseConfig(dsn))(t))
	db := sql.OpenDB(sqlhook.Wrap(connector, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && strings.Contains(e.Query, "pg_cancel_backend") {
			r.isCancelling.Store(true)
			<-mayCancel
		}
		return nil
	}))
	t.Cleanup(func() { r.letCancel(); _ = db.Close() })
	r.store = core.StoreOf(teststore.Open(t, db))
	r.lockPoints()
	return r
}

// lockPoints also creates the table lines, whose foreign key is checked at the commit.
func (r *cancelRig) lockPoints() {
	testdb.Exec(r, r.admin, `CREATE TABLE points (id int PRIMARY KEY, n int); INSERT INTO points VALUES (1, 0);
		CREATE TABLE lines (points_id int REFERENCES points DEFERRABLE INITIALLY DEFERRED)`)
	r.migration = testdb.Must(r.admin.BeginTx(r.Context(), nil))(r)
	r.Cleanup(func() { _ = r.migration.Rollback() })
	testdb.Must(r.migration.ExecContext(r.Context(), "LOCK TABLE points"))(r)
}

const addPoint = "UPDATE points SET n = n + 1"

// start processes the message in the background, with a handler that runs the statements.
func (r *cancelRig) start(statements ...string) (result <-chan error) {
	done := make(chan error, 1)
	go func() {
		_, err := r.store.Process(r.Context(), r.claim, func(ctx context.Context, tx *core.Tx) error {
			var pid int64
			err := tx.QueryRowContext(ctx, "SELECT pg_backend_pid()").Scan(&pid)
			r.pid.Store(pid)
			for i := 0; err == nil && i < len(statements); i++ {
				_, err = tx.ExecContext(ctx, statements[i])
			}
			return err
		})
		done <- err
	}()
	return done
}

// grantLockDuringCancel ends the migration once the store has decided to cancel, and before it has done so.
func (r *cancelRig) grantLockDuringCancel() {
	r.Helper()
	wait.Until(r, "the store's cancellation", r.isCancelling.Load)
	require.NoError(r, r.migration.Rollback())
}

// sessionIs returns a query that counts the message's session if that meets the condition.
func (r *cancelRig) sessionIs(condition string) string {
	return fmt.Sprintf("SELECT COUNT(*) FROM pg_stat_activity WHERE pid = %d AND %s", r.pid.Load(), condition)
}

// wantEffectOfTheNextAttempt checks that the first one has committed nothing.
func (r *cancelRig) wantEffectOfTheNextAttempt(first <-chan error) {
	r.Helper()
	require.ErrorIs(r, wait.Receive(r, "the first attempt", first), core.ErrUnavailable)
	testdb.Want(r, r.admin, 0, "SELECT n FROM points")
	require.NoError(r, wait.Receive(r, "the second attempt", r.start(addPoint)))
	testdb.Want(r, r.admin, 1, "SELECT n FROM points")
}

// onCancelRigs runs a test on a direct connection, and behind PgBouncer.
func onCancelRigs(t *testing.T, test func(r *cancelRig)) {
	t.Helper()
	t.Parallel()
	t.Run("direct", func(t *testing.T) {
		t.Parallel()
		database := testdb.Create(t, testdb.PGX)
		test(newCancelRig(t, database.Open(t), database.DSN))
	})
	t.Run("PgBouncer", func(t *testing.T) {
		t.Parallel()
		database := testdb.Create(t, testdb.PGX)
		test(newCancelRig(t, database.Open(t), stores.ForPooler("pgx", database.ThroughPgBouncer(t).DSN)))
	})
}

func TestLateCancelSparesAStatementThatWaitsForNoLock(t *testing.T) {
	onCancelRigs(t, func(r *cancelRig) {
		testdb.Exec(r, r.admin, "CREATE SEQUENCE finished")
		first := r.start(addPoint, "SELECT pg_sleep(3)", "SELECT nextval('finished')")
		r.grantLockDuringCancel()
		testdb.Await(r, r.admin, 1, r.sessionIs("wait_event = 'PgSleep'"))
		r.letCancel()
		r.wantEffectOfTheNextAttempt(first)
		testdb.Want(r, r.admin, 1, "SELECT is_called::int FROM finished")
	})
}

// signalLate acts as a server that has seen the statement wait, and is delayed before it signals the session. Meanwhile the
// statement gets its lock, the handler returns, and requests share the pool.
func (r *cancelRig) signalLate() {
	r.Helper()
	r.grantLockDuringCancel()
	testdb.Await(r, r.admin, 0, r.sessionIs("wait_event_type = 'Lock'"))
	time.Sleep(300 * time.Millisecond) // A commit or rollback would begin meanwhile.
	var requests sync.WaitGroup
	defer requests.Wait()
	for range 3 {
		requests.Go(func() {
			_, err := r.store.DB().ExecContext(r.Context(), "SELECT pg_sleep(1)")
			assert.NoError(r, err, "a request")
		})
	}
	time.Sleep(300 * time.Millisecond)
	testdb.Exec(r, r.admin, "SELECT pg_cancel_backend($1)", r.pid.Load())
	r.letCancel()
}

func TestLateSignalHitsNoOtherUserOfTheSession(t *testing.T) {
	onCancelRigs(t, func(r *cancelRig) {
		first := r.start(addPoint)
		r.signalLate()
		r.wantEffectOfTheNextAttempt(first)
	})
}

// The signal could still arrive at any time.
func TestSessionIsClosedIfItsCancelGetsNoResponse(t *testing.T) {
	onCancelRigs(t, func(r *cancelRig) {
		first := r.start(addPoint)
		r.grantLockDuringCancel()
		testdb.Await(r, r.admin, 0, r.sessionIs("true"))
		r.letCancel()
		r.wantEffectOfTheNextAttempt(first)
	})
}

func TestCommitThatWaitsForALockIsNotCancelled(t *testing.T) {
	onCancelRigs(t, func(r *cancelRig) {
		var holder int
		require.NoError(r, r.migration.QueryRowContext(r.Context(), "SELECT pg_backend_pid()").Scan(&holder))

		err := wait.Receive(r, "the attempt", r.start("INSERT INTO lines VALUES (1)"))

		require.False(r, r.isCancelling.Load())
		require.ErrorIs(r, err, core.ErrUnavailable)
		require.ErrorContains(r, err, "lock timeout")
		require.Regexp(r, fmt.Sprintf(`session with pid %d\b`, holder), err.Error())
	})
}

// PostgreSQL takes a cancellation of a commit as the order to succeed without the standby.
func TestLateSignalHitsNoCommitThatWaitsForTheStandby(t *testing.T) {
	t.Parallel()
	pair := standby.New(t, standby.Synchronous)
	r := newCancelRig(t, pair.Primary, pair.DSN)
	pair.Cut()
	first := r.start(addPoint)
	r.signalLate()
	require.ErrorIs(t, wait.Receive(t, "the first attempt", first), core.ErrUnavailable)

	second := r.start(addPoint)
	const waitingForStandby = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
	testdb.Await(t, r.admin, 1, waitingForStandby)
	time.Sleep(7 * time.Second) // The store would have cancelled a wait for a lock by now.
	testdb.Want(t, r.admin, 1, waitingForStandby)
	standby.Set(t, r.admin, "synchronous_standby_names", "")
	require.NoError(t, wait.Receive(t, "the second attempt", second))
	testdb.Want(t, r.admin, 1, "SELECT n FROM points")
}

// On such a connection, lib/pq ignores the end of a statement's context.
func TestLongWaitIsCancelledAlthoughALookHasMetASilentConnection(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PQ)
	var network *proxy.Proxy
	db := database.Through(t, func(upstream string) string {
		network = proxy.New(t, upstream)
		return network.Address
	}).Open(t)
	defer network.Cut()
	r := &cancelRig{T: t, admin: database.Open(t), store: core.StoreOf(teststore.Open(t, db))}
	r.claim = core.WithLockWait(teststore.Claim("a"), new(core.LockWait))
	r.lockPoints()
	frozen := network.FreezeAt(func(data []byte) bool { return bytes.Contains(data, []byte("pg_blocking_pids")) })

	_, err := r.store.Process(t.Context(), r.claim, func(ctx context.Context, tx *core.Tx) error {
		_, err := tx.ExecContext(ctx, "SET LOCAL lock_timeout = '40s'; "+addPoint)
		assert.False(t, sqldb.Locked(err), "the lock timeout has ended the wait")
		return err
	})

	require.ErrorIs(t, err, core.ErrUnavailable)
	wait.Receive(t, "the frozen look", frozen)
}
