package core_test

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// The handler's statement waits for a row that stays locked. Its transaction must not keep the claim, or the message
// could be neither retried nor held.
func TestStatementThatOutlastsItsMessageIsEnded(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		for _, path := range []string{"single", "held", "group", "held group"} {
			for _, method := range []string{"Exec", "ExecContext"} {
				t.Run(path+"/"+method, func(t *testing.T) {
					t.Parallel()
					runawayStatement(t, testdb.Create(t, database.Driver), path, method == "ExecContext")
				})
			}
		}
	})
}

func runawayStatement(t *testing.T, database *testdb.Database, path string, passesContext bool) {
	t.Helper()
	db, side := database.Open(t), database.Open(t)
	store := open(t, db)
	exec(t, side, "CREATE TABLE locked (n int)")
	exec(t, side, "INSERT INTO locked VALUES (0)")
	job := must(side.BeginTx(t.Context(), nil))(t)
	must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)
	claim, other := claimOf("slow"), claimOf("other")
	if strings.Contains(path, "held") {
		claim, other = heldClaim(t, store, "slow"), heldClaim(t, store, "other")
	}

	ctx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	work := func(_ context.Context, tx *core.Tx) error {
		time.AfterFunc(200*time.Millisecond, func() { timeOut(context.DeadlineExceeded) })
		statementCtx := context.WithoutCancel(ctx)
		if passesContext {
			statementCtx = ctx
		}
		_, err := tx.ExecContext(statementCtx, "UPDATE locked SET n = 2")
		return &core.WorkError{Err: err}
	}
	result := make(chan error, 1)
	go func() {
		if strings.Contains(path, "group") {
			claims := []core.Claim{claim, other}
			result <- store.ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) { return 1, work(ctx, tx) })
			return
		}
		_, err := store.Process(ctx, claim, work)
		result <- err
	}()
	select {
	case err := <-result:
		if err == nil || core.Raised(err, core.ErrTxEnded) {
			t.Fatalf("error %v, want that of the statement", err)
		}
	case <-time.After(patience):
		t.Fatal("the statement is still running")
	}
	if isNew, err := store.Process(t.Context(), claim, nothing); !isNew || err != nil {
		t.Errorf("the next attempt: new %v, error %v", isNew, err)
	}
	noError(t, job.Commit()) // No other session was ended.
}

// After a reconnect or a failover, the id of a lost session may be somebody else's.
func TestSessionWithoutItsTransactionIsNotEnded(t *testing.T) {
	t.Parallel()
	side := testdb.Open(t, testdb.MySQL)
	var checks, kills atomic.Int32
	store := open(t, testdb.Hook(t, side, func(_ context.Context, e sqlhook.Event) error {
		switch {
		case strings.HasPrefix(e.Query, "KILL"):
			kills.Add(1)
		case e.InTx && strings.Contains(e.Query, "MICROSECOND(processed_at)"):
			checks.Add(1)
		}
		return nil
	}))
	_, err := store.Process(t.Context(), claimOf("a"), func(ctx context.Context, tx *core.Tx) error {
		var id int
		noError(t, tx.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&id))
		exec(t, side, "KILL "+strconv.Itoa(id))
		testdb.Await(t, side, 0, "SELECT COUNT(*) FROM information_schema.processlist WHERE id = "+strconv.Itoa(id))
		return errHandler
	})
	if err == nil || checks.Load() == 0 || kills.Load() > 0 {
		t.Errorf("error %v after %d checks and %d kills, want checks and no kill", err, checks.Load(), kills.Load())
	}
}

// The response to a commit never comes, as when the primary's machine has vanished.
func TestConnectionOfALostCommitIsGivenUp(t *testing.T) {
	t.Parallel()
	var silent atomic.Bool
	givenUp := make(chan struct{})
	store := open(t, testdb.Hook(t, testdb.Open(t, testdb.PGX), func(ctx context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.CommitDone && silent.CompareAndSwap(true, false) {
			<-ctx.Done()
			close(givenUp)
		}
		return nil
	}))
	must(store.Process(t.Context(), claimOf("a"), func(context.Context, *core.Tx) error {
		silent.Store(true)
		return nil
	}))(t)
	select {
	case <-givenUp:
	case <-time.After(patience):
		t.Error("the commit still has its connection")
	}
}

func TestSessionIsEndedOnceAConnectionIsFree(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	store := open(t, db)
	db.SetMaxOpenConns(2)
	spare := must(db.Conn(t.Context()))(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() {
		_, err := store.Process(ctx, claimOf("slow"), func(_ context.Context, tx *core.Tx) error {
			time.AfterFunc(200*time.Millisecond, cancel)
			_, err := tx.ExecContext(context.WithoutCancel(ctx), "SELECT pg_sleep(90)")
			return err
		})
		result <- err
	}()
	// The wait of the first try is counted when that gives up.
	for db.Stats().WaitDuration == 0 && len(result) == 0 {
		time.Sleep(50 * time.Millisecond)
	}
	noError(t, spare.Close())
	select {
	case <-result:
	case <-time.After(patience):
		t.Error("the statement is still running")
	}
}

// The server keeps the lost session and its claim. Only the store can end it, once it can connect again.
func TestLostSessionIsEndedAfterAnOutage(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		driver  testdb.Driver
		request string // The connection is lost when a request contains it.
		arrives bool   // The server still gets that request.
	}{
		"PostgreSQL, in the claim":   {testdb.PGX, "LOST KEY", true},
		"PostgreSQL, in the handler": {testdb.PGX, "IN THE HANDLER", false},
		"PostgreSQL, at the commit":  {testdb.PGX, "COMMIT\x00", false},
		"MySQL, in the handler":      {testdb.MySQL, "IN THE HANDLER", false},
		"MySQL, at the commit":       {testdb.MySQL, "\x03COMMIT", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var armed atomic.Bool
			network := &proxy{}
			network.before = func(request string) bool {
				if strings.Contains(strings.ToUpper(request), c.request) && armed.Swap(false) {
					network.cut()
					return c.arrives
				}
				return true
			}
			store := open(t, network.inFrontOf(t, testdb.Create(t, c.driver)).Open(t))
			work := func(ctx context.Context, tx *core.Tx) error {
				_, err := tx.ExecContext(ctx, "SELECT 'in the handler'")
				return err
			}

			armed.Store(true)
			_, err := store.Process(t.Context(), claimOf("lost key"), work)
			require.Error(t, err)
			refused := network.refused.Load()
			require.Eventually(t, func() bool { return network.refused.Load() > refused }, patience, 10*time.Millisecond,
				"the store has stopped trying to end the session")
			network.down.Store(false)

			require.Eventually(t, func() bool {
				isNew, err := store.Process(t.Context(), claimOf("lost key"), work)
				return isNew && err == nil
			}, patience, 10*time.Millisecond, "the lost session still has the key")
		})
	}
}

// The statement ends by itself while the KILL is on its way.
func TestConnectionWhoseSessionIsBeingEndedLeavesThePool(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	killing, kill := make(chan struct{}), make(chan struct{})
	defer close(kill)
	db := (&proxy{before: func(request string) bool {
		if strings.Contains(request, "KILL CONNECTION") && !async.IsClosed(killing) {
			close(killing)
			<-kill
		}
		return true
	}}).inFrontOf(t, database).Open(t)
	store, side := open(t, db), database.Open(t)
	exec(t, side, "CREATE TABLE locked (n int)")
	exec(t, side, "INSERT INTO locked VALUES (0)")
	job := must(side.BeginTx(t.Context(), nil))(t)
	must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var doomed atomic.Int64
	go store.Process(ctx, claimOf("slow"), func(ctx context.Context, tx *core.Tx) error { //nolint:errcheck // It is cancelled.
		var id int64
		_ = tx.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&id)
		doomed.Store(id)
		_, err := tx.ExecContext(context.WithoutCancel(ctx), "UPDATE locked SET n = 2")
		return err
	})
	testdb.Await(t, side, 1,
		"SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND info = 'UPDATE locked SET n = 2'")
	cancel()
	<-killing
	noError(t, job.Rollback())
	require.Eventually(t, func() bool { return db.Stats().InUse <= 1 }, patience, 10*time.Millisecond)

	for range testdb.PoolSize - 1 {
		conn := must(db.Conn(t.Context()))(t)
		defer func() { _ = conn.Close() }()
		var id int64
		noError(t, conn.QueryRowContext(t.Context(), "SELECT CONNECTION_ID()").Scan(&id))
		require.NotEqual(t, doomed.Load(), id, "the application gets a connection that is about to be killed")
	}
}
