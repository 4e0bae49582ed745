package core_test

import (
	"context"
	"database/sql"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// The handler's statement waits for a row that stays locked. Its transaction must not keep the claim, or the message
// could be neither retried nor held.
func TestStatementThatOutlastsItsMessageIsEnded(t *testing.T) {
	t.Parallel()
	for i, path := range []string{"single", "held", "group", "held group"} {
		for j, method := range []statementContext{withoutContext, messagesContext, ownDeadline} {
			t.Run(path+"/"+string(method), func(t *testing.T) {
				t.Parallel()
				testdb.On(t, testdb.InTurn(i+j, testdb.Remote), func(t *testing.T, database *testdb.Database) {
					runawayStatement(t, database, path, method)
				})
			})
		}
	}
}

// statementContext is the context that a handler gives to a statement.
type statementContext string

const (
	withoutContext  statementContext = "Exec"
	messagesContext statementContext = "ExecContext"
	ownDeadline     statementContext = "own deadline" // It passes while the message still has time.
)

func runawayStatement(t *testing.T, database *testdb.Database, path string, method statementContext) {
	t.Helper()
	db, side := database.Open(t), database.Open(t)
	store := open(t, db)
	exec(t, side, "CREATE TABLE locked (n int)")
	exec(t, side, "INSERT INTO locked VALUES (0)")
	job := must(side.BeginTx(t.Context(), nil))(t)
	must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)
	claim, other := claimOf("slow"), claimOf("other")
	if strings.Contains(path, "held") {
		claim, other = heldClaim(t, core.StoreOf(store), "slow"), heldClaim(t, core.StoreOf(store), "other")
	}

	ctx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	work := func(ctx context.Context, _ *core.Tx) error {
		return &core.WorkError{Err: access.Run(ctx, func(tx access.Session) error {
			const limit = 200 * time.Millisecond
			statementCtx := ctx
			if method == ownDeadline {
				var cancel context.CancelFunc
				statementCtx, cancel = context.WithTimeout(ctx, limit)
				defer cancel()
			} else {
				time.AfterFunc(limit, func() { timeOut(context.DeadlineExceeded) })
			}
			if method == withoutContext {
				statementCtx = context.WithoutCancel(ctx)
			}
			_, err := tx.ExecContext(statementCtx, "UPDATE locked SET n = 2")
			return err
		})}
	}
	result := make(chan error, 1)
	go func() {
		if strings.Contains(path, "group") {
			claims := []core.Claim{claim, other}
			result <- core.StoreOf(store).ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) {
				return 1, work(tx.Context(ctx, &claim), tx)
			})
			return
		}
		_, err := core.StoreOf(store).Process(ctx, claim, work)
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
	if isNew, err := core.StoreOf(store).Process(t.Context(), claim, nothing); !isNew || err != nil {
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
	_, err := core.StoreOf(store).Process(t.Context(), claimOf("a"), func(ctx context.Context, _ *core.Tx) error {
		return access.Run(ctx, func(tx access.Session) error {
			var id int
			noError(t, tx.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&id))
			exec(t, side, "KILL "+strconv.Itoa(id))
			testdb.Await(t, side, 0, "SELECT COUNT(*) FROM information_schema.processlist WHERE id = "+strconv.Itoa(id))
			return errHandler
		})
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
	must(core.StoreOf(store).Process(t.Context(), claimOf("a"), func(ctx context.Context, _ *core.Tx) error {
		defer silent.Store(true)
		return access.Exec(ctx, "SELECT 1")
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
		_, err := core.StoreOf(store).Process(ctx, claimOf("slow"), func(ctx context.Context, _ *core.Tx) error {
			return access.Run(ctx, func(tx access.Session) error {
				time.AfterFunc(200*time.Millisecond, cancel)
				_, err := tx.ExecContext(context.WithoutCancel(ctx), "SELECT pg_sleep(90)")
				return err
			})
		})
		result <- err
	}()
	// The wait of the first try is counted when that gives up.
	wait.Until(t, "the first try to end the session", func() bool { return db.Stats().WaitDuration > 0 || len(result) > 0 })
	noError(t, spare.Close())
	select {
	case err := <-result:
		require.Error(t, err)
	case <-time.After(patience):
		t.Error("the statement is still running")
	}
}

// lostSession is a moment at which a store loses its connection, and can make no new one.
type lostSession struct {
	driver  testdb.Driver
	request string // The connection is lost when a request contains it.
	arrives bool   // The server still gets that request.
}

var lostSessions = map[string]lostSession{
	"PostgreSQL, in the claim":   {testdb.PGX, "LOST KEY", true},
	"PostgreSQL, in the handler": {testdb.PGX, "IN THE HANDLER", false},
	"PostgreSQL, at the commit":  {testdb.PGX, "COMMIT\x00", false},
	"MySQL, in the handler":      {testdb.MySQL, "IN THE HANDLER", false},
	"MySQL, at the commit":       {testdb.MySQL, "\x03COMMIT", false},
}

// provoke returns when the store is trying to end the lost session in the background. The network is still down.
func (l lostSession) provoke(t *testing.T) (*core.Store, *sql.DB, *proxy) {
	t.Helper()
	var armed atomic.Bool
	network := &proxy{}
	network.before = func(request string) bool {
		if strings.Contains(strings.ToUpper(request), l.request) && armed.Swap(false) {
			network.cut()
			return l.arrives
		}
		return true
	}
	db := network.inFrontOf(t, testdb.Create(t, l.driver)).Open(t)
	store := open(t, db)

	armed.Store(true)
	_, err := processLostKey(t.Context(), core.StoreOf(store))
	require.Error(t, err)
	refused := network.refused.Load()
	require.Eventually(t, func() bool { return network.refused.Load() > refused }, patience, 10*time.Millisecond,
		"the store has stopped trying to end the session")
	return core.StoreOf(store), db, network
}

func processLostKey(ctx context.Context, store *core.Store) (isNew bool, err error) {
	return store.Process(ctx, claimOf("lost key"), func(ctx context.Context, _ *core.Tx) error {
		return access.Exec(ctx, "SELECT 'in the handler'")
	})
}

// The server keeps the lost session and its claim. Only the store can end it, once it can connect again.
func TestLostSessionIsEndedAfterAnOutage(t *testing.T) {
	t.Parallel()
	for name, lost := range lostSessions {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, _, network := lost.provoke(t)
			network.down.Store(false)

			require.Eventually(t, func() bool {
				isNew, err := processLostKey(t.Context(), store)
				return isNew && err == nil
			}, patience, 10*time.Millisecond, "the lost session still has the key")
		})
	}
}

// A store has no Close. Unless it notices that its pool is closed, it goes on trying for a quarter of an hour.
func TestStoreGivesUpALostSessionWhenThePoolIsClosed(t *testing.T) { //nolint:paralleltest // It sees all goroutines.
	hasGivenUp := func() bool {
		var stacks strings.Builder
		_ = pprof.Lookup("goroutine").WriteTo(&stacks, 1)
		return !strings.Contains(stacks.String(), "core.persist")
	}
	for name, lost := range lostSessions { //nolint:paralleltest // See above.
		t.Run(name, func(t *testing.T) {
			_, db, _ := lost.provoke(t)
			require.Eventually(t, func() bool { return !hasGivenUp() }, patience, 10*time.Millisecond, "no goroutine tries")
			require.NoError(t, db.Close())
			require.Eventually(t, hasGivenUp, patience, 50*time.Millisecond, "a goroutine still tries")
		})
	}
}

// A firewall resets or forgets the client's side of a connection. The server keeps the session, with its claim and its row.
func TestSessionIsEndedWhereverItsHandlerLosesTheConnection(t *testing.T) {
	t.Parallel()
	// The scripts are what the handler does in its first call.
	for _, script := range []string{
		"reset write", "write reset write", "write reset read", "write reset", "write reset fail",
		"silence write", "write silence write", "write silence", "write silence fail",
	} {
		t.Run(script, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) { loseConnection(t, database, script) })
		})
	}
}

func loseConnection(t *testing.T, database *testdb.Database, script string) {
	t.Helper()
	network := &proxy{before: func(string) bool { return true }}
	db := network.inFrontOf(t, database).Open(t)
	store := open(t, db)
	exec(t, db, "CREATE TABLE stock (n int)")
	exec(t, db, "INSERT INTO stock VALUES (0)")
	db.SetMaxIdleConns(0)  // Only the handler's connection is lost.
	t.Cleanup(network.cut) // Pools wait for their silent connections.

	const write = "UPDATE stock SET n = n + 1"
	firstCtx, timeOut := context.WithCancelCause(t.Context())
	defer timeOut(nil)
	act := func(ctx context.Context, tx access.Session, action string) (err error) {
		switch action {
		case "write":
			_, err = tx.ExecContext(ctx, write)
		case "read":
			err = tx.QueryRowContext(ctx, "SELECT n FROM stock").Scan(new(int))
		case "fail":
			err = errHandler
		case "reset":
			network.cut()
			network.down.Store(false)
		case "silence":
			network.forget()
			time.AfterFunc(200*time.Millisecond, func() { timeOut(context.DeadlineExceeded) })
		}
		return err
	}
	// Where the fault comes first, a step begins after it.
	actions := strings.Fields(script)
	firstWrite := slices.Index(actions, "write")
	var calls atomic.Int32
	work := func(ctx context.Context, _ *core.Tx) error {
		if calls.Add(1) > 1 {
			return access.Exec(ctx, write)
		}
		for _, fault := range actions[:firstWrite] {
			_ = act(ctx, nil, fault)
		}
		err := access.Run(ctx, func(tx access.Session) error {
			for _, action := range actions[firstWrite:] {
				if err := act(ctx, tx, action); err != nil {
					return err
				}
			}
			return nil
		})
		if strings.HasSuffix(script, "silence") { // A silent commit has other rules: see TestPendingCommitIsLeftAlone.
			<-ctx.Done()
			return ctx.Err()
		}
		return err
	}

	returned := make(chan struct{})
	go func() {
		defer close(returned)
		_, _ = core.StoreOf(store).Process(firstCtx, claimOf("a"), work) // It may repeat the work by itself.
	}()
	select {
	case <-returned:
	case <-time.After(patience):
		t.Fatal("the attempt still waits for its connection")
	}
	require.Eventually(t, func() bool {
		_, err := core.StoreOf(store).Process(t.Context(), claimOf("a"), work)
		return err == nil
	}, patience, 10*time.Millisecond, "the lost session still has the key")
	testdb.Want(t, db, 1, "SELECT n FROM stock")
	require.Greater(t, calls.Load(), int32(1), "the first attempt has not lost its connection")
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
	go core.StoreOf(store).Process(ctx, claimOf("slow"), func(ctx context.Context, _ *core.Tx) error { //nolint:errcheck // It is cancelled.
		return access.Run(ctx, func(tx access.Session) error {
			var id int64
			_ = tx.QueryRowContext(ctx, "SELECT CONNECTION_ID()").Scan(&id)
			doomed.Store(id)
			_, err := tx.ExecContext(context.WithoutCancel(ctx), "UPDATE locked SET n = 2")
			return err
		})
	})
	testdb.Await(t, side, 1,
		"SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND info = 'UPDATE locked SET n = 2'")
	cancel()
	wait.Receive(t, "the store to send its KILL", killing)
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

// A gateway drops the COMMIT and all that follows, and keeps both sides connected. The transaction would keep its key and
// its rows for good.
func TestSessionOfACommitThatNeverArrivesIsEnded(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		var armed atomic.Bool
		// A retry may give up its wait for the key. Its session would otherwise get the key later, and keep it.
		network := &proxy{passesCloses: true, before: func(request string) bool {
			return !strings.Contains(strings.ToUpper(request), "COMMIT") || !armed.Swap(false)
		}}
		store, admin := core.StoreOf(open(t, network.inFrontOf(t, database).Open(t))), database.Open(t)
		exec(t, admin, "CREATE TABLE entries (kind varchar(40))")
		calls := 0
		work := func(ctx context.Context, _ *core.Tx) error {
			calls++
			defer armed.Store(calls == 1)
			return statements(enter("sale"))(ctx)
		}
		wait.Until(t, "the message's effect", func() bool {
			_, err := store.Process(t.Context(), claimOf("a"), work)
			return err == nil
		})
		require.Equal(t, 2, calls)
		testdb.Want(t, admin, 1, "SELECT COUNT(*) FROM entries")
	})
}
