package core_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// deadlocker makes a handler the victim of a real deadlock.
type deadlocker struct {
	*testing.T
	db *sql.DB
}

func newDeadlocker(t *testing.T, db *sql.DB) deadlocker {
	t.Helper()
	exec(t, db, "CREATE TABLE accounts (id int PRIMARY KEY, n int)")
	exec(t, db, "INSERT INTO accounts SELECT i, 0 FROM "+testdb.Numbers(100))
	return deadlocker{t, db}
}

// strike returns the error of statement, which must lock the account 2. InnoDB undoes the transaction that has written
// less, whichever of the two closes the cycle.
func (d deadlocker) strike(ctx context.Context, statement string) error {
	other := must(d.db.BeginTx(ctx, nil))(d)
	defer func() { _ = other.Rollback() }()
	must(other.ExecContext(ctx, "UPDATE accounts SET n = n + 1 WHERE id >= 2"))(d)
	noError(d, statements("UPDATE accounts SET n = n + 1 WHERE id = 1")(ctx))
	done := make(chan error)
	go func() {
		_, err := other.ExecContext(ctx, "UPDATE accounts SET n = n + 1 WHERE id = 1")
		done <- err
	}()
	defer func() { assert.NoError(d, <-done, "the other transaction was the victim") }()
	return statements(statement)(ctx)
}

const lockSecondAccount = "UPDATE accounts SET n = n + 1 WHERE id = 2"

func TestHandlerThatGoesOnAfterADeadlockCommitsItsWholeEventOnce(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{"handler": lockSecondAccount, "procedure": "CALL swallow()"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			inEachMode(t, testdb.MySQL, func(t *testing.T, m mode, database *testdb.Database) {
				s := newService(t, database, database.Open(t))
				deadlocks := newDeadlocker(t, s.admin)
				exec(t, s.admin, "CREATE PROCEDURE swallow() BEGIN DECLARE CONTINUE HANDLER FOR 1213 DO 0; "+lockSecondAccount+"; END")
				s.run(m, func(ctx context.Context) error {
					noError(t, statements(enter("debit"))(ctx))
					if s.calls.Load() == 1 {
						err := deadlocks.strike(ctx, statement)
						assert.Equal(t, name == "handler", sqldb.Deadlock(err), "error %v", err)
					}
					return statements(enter("credit"))(ctx)
				})
				s.send(1)
				s.wantFailed(0)
				require.EqualValues(t, 2, s.calls.Load())
				s.wantEntries(1, "debit")
				s.wantEntries(1, "credit")
				testdb.Want(t, s.admin, 0, "SELECT COUNT(*) FROM processed_messages WHERE message_key <> '1'")
			})
		})
	}
}

func leaveRowsOpen(ctx context.Context) error {
	_, err := middleware.Tx(ctx).QueryContext(ctx, "SELECT 1 UNION SELECT 2") //nolint:rowserrcheck,sqlclosecheck // On purpose.
	return err
}

func TestEventThatWasRolledBackBehindOpenRowsIsNotAckedAsDone(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	s := newService(t, database, database.Open(t))
	s.run(asMiddlewares, func(ctx context.Context) error {
		return errors.Join(statements(enter("debit"), "ROLLBACK", enter("credit"))(ctx), leaveRowsOpen(ctx))
	})
	s.send(1)
	s.wantFailed(1)
	require.EqualValues(t, 1, s.calls.Load())
}

func TestUnusualHandlersOnMySQLRunOnce(t *testing.T) {
	t.Parallel()
	handlers := []func(context.Context) error{
		leaveRowsOpen,
		statements("TRUNCATE staging"),
		statements("CALL own_transaction()"),
		statements("CREATE TEMPORARY TABLE scratch (n int)", "DROP TEMPORARY TABLE scratch"),
		statements("SAVEPOINT step", enter("undone"), "ROLLBACK TO step"),
		statements("SET time_zone = '+05:30', sql_mode = 'ANSI', sql_safe_updates = 1"),
		func(ctx context.Context) error {
			assert.Error(t, statements("INSERT INTO staging VALUES (1), (1)")(ctx))
			return nil
		},
	}
	inEachMode(t, testdb.MySQL, func(t *testing.T, m mode, database *testdb.Database) {
		s := newService(t, database, database.Open(t))
		exec(t, s.admin, "CREATE TABLE staging (n int PRIMARY KEY)")
		exec(t, s.admin, "CREATE PROCEDURE own_transaction() BEGIN START TRANSACTION; COMMIT; END")
		s.run(m, func(ctx context.Context) error {
			noError(t, statements(enter("before"))(ctx))
			number := int(s.calls.Load()-1) % len(handlers)
			if err := handlers[number](ctx); err != nil || number == 0 {
				return err
			}
			return statements(enter("after"))(ctx)
		})
		s.send(len(handlers))
		s.wantFailed(0)
		s.wantEntries(len(handlers), "before")
		s.wantEntries(len(handlers)-1, "after")
		s.wantEntries(0, "undone")
	})
}

// trap makes the next matching step of a connection fail.
type trap struct{ next atomic.Pointer[sqlhook.Hook] }

func (p *trap) set(step sqlhook.Step, prefix string, err error) {
	p.next.Store(new(sqlhook.Hook(func(_ context.Context, e sqlhook.Event) error {
		if e.Step != step || !strings.HasPrefix(e.Query, prefix) || p.next.Swap(nil) == nil {
			return nil
		}
		return err
	})))
}

// open returns a pool with the trap in each connection.
func (p *trap) open(t *testing.T, database *testdb.Database) *sql.DB {
	t.Helper()
	connector := must(mysql.MySQLDriver{}.OpenConnector(database.DSN))(t)
	db := sql.OpenDB(sqlhook.Wrap(connector, func(ctx context.Context, e sqlhook.Event) error {
		if hook := p.next.Load(); hook != nil {
			return (*hook)(ctx, e)
		}
		return nil
	}))
	t.Cleanup(func() { _ = db.Close() })
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	return db
}

// The claim is durable in each case, and so cannot show by itself whether the handler's last write is.
func TestCommitThatIsLostAfterAnEarlyOneIsNoSuccess(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		step    sqlhook.Step
		written int
	}{
		"confirmation": {sqlhook.Statement, 0},
		"commit":       {sqlhook.Commit, 0},
		"response":     {sqlhook.CommitDone, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.MySQL)
			var lose trap
			store, admin := core.StoreOf(open(t, lose.open(t, database))), database.Open(t)
			exec(t, admin, "CREATE TABLE entries (kind varchar(40))")
			for _, claim := range []core.Claim{claimOf("a"), core.Unrecorded("stock", "b")} {
				calls := 0
				_, err := store.Process(t.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
					if calls++; calls > 1 { // A guard would drop the event now.
						return nil
					}
					defer lose.set(tt.step, "", sqlhook.ErrCut)
					return statements("TRUNCATE entries", enter("import"))(ctx)
				})
				require.Equal(t, tt.written == 0, core.Raised(err, core.ErrTxEnded), "error %v", err)
				testdb.Want(t, admin, tt.written, "SELECT COUNT(*) FROM entries")
			}
		})
	}
}

func TestCommitThatIsCutOffDoesNotBlameTheHandlerOnMySQL(t *testing.T) {
	t.Parallel()
	var lose trap
	store := core.StoreOf(open(t, lose.open(t, testdb.Create(t, testdb.MySQL))))
	_, err := store.Process(t.Context(), claimOf("a"), func(context.Context, *core.Tx) error {
		lose.set(sqlhook.Commit, "", sqlhook.ErrCut)
		return nil
	})
	require.ErrorIs(t, err, sqlhook.ErrCut)
	require.ErrorContains(t, err, "was not committed")
	require.NotContains(t, err.Error(), "handler")
}

// sessionStates takes all connections of a pool at once, and describes each.
func sessionStates(t *testing.T, db *sql.DB) (states []string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	for range testdb.PoolSize {
		conn := must(db.Conn(ctx))(t)
		defer func() { _ = conn.Close() }()
		const query = "SHOW VARIABLES WHERE Variable_name IN" +
			" ('autocommit', 'tx_isolation', 'transaction_isolation', 'innodb_lock_wait_timeout', 'lock_wait_timeout'," +
			" 'wait_timeout')"
		rows, err := conn.QueryContext(ctx, query)
		settings := must(sqldb.Collect(rows, err, func(scan sqldb.Scan) (setting [2]string, err error) {
			err = scan(&setting[0], &setting[1])
			return setting, err
		}))(t)
		_, inTransaction := conn.ExecContext(ctx, "SET TRANSACTION READ WRITE") // The server refuses it in one.
		states = append(states, fmt.Sprint(settings, inTransaction))
	}
	return states
}

// fault is the end of a handler that has written. TimeOut ends the message's context.
type fault func(ctx context.Context, p *trap, timeOut func()) error

func poolFaults() map[string]fault {
	refusal := &mysql.MySQLError{Number: 1317, Message: "Query execution was interrupted"}
	run := func(statement string) fault {
		return func(ctx context.Context, _ *trap, _ func()) error { return statements(statement)(ctx) }
	}
	trapped := func(step sqlhook.Step, prefix string, err, result error) fault {
		return func(_ context.Context, p *trap, _ func()) error { p.set(step, prefix, err); return result }
	}
	return map[string]fault{
		"none":  run("DO 0"),
		"error": run("DO no_such_column"),
		"panic": func(context.Context, *trap, func()) error { panic("on purpose") },
		"timeout": func(ctx context.Context, _ *trap, timeOut func()) error {
			timeOut()
			return ctx.Err()
		},
		"timeout in a statement": func(ctx context.Context, _ *trap, timeOut func()) error {
			time.AfterFunc(50*time.Millisecond, timeOut)
			return statements("DO SLEEP(0.5)")(ctx)
		},
		"statement that outlasts the timeout": func(ctx context.Context, _ *trap, timeOut func()) error {
			time.AfterFunc(50*time.Millisecond, timeOut)
			return errors.Join(statements("DO SLEEP(20)")(context.WithoutCancel(ctx)), ctx.Err())
		},
		"cancelled statement": func(ctx context.Context, _ *trap, _ func()) error {
			ctx, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
			defer cancel()
			return statements("DO SLEEP(0.5)")(ctx)
		},
		"abandoned handler": func(ctx context.Context, _ *trap, timeOut func()) error {
			go func() {
				for statements(enter("late"))(context.WithoutCancel(ctx)) == nil {
					timeOut()
				}
			}()
			<-ctx.Done()
			return ctx.Err()
		},
		"open rows": func(ctx context.Context, _ *trap, _ func()) error { return leaveRowsOpen(ctx) },
		"open rows and an error": func(ctx context.Context, _ *trap, _ func()) error {
			return errors.Join(leaveRowsOpen(ctx), sql.ErrNoRows)
		},
		"killed statement":   run("KILL QUERY CONNECTION_ID()"),
		"killed connection":  run("KILL CONNECTION CONNECTION_ID()"),
		"ROLLBACK statement": run("ROLLBACK"),
		"own rollback":       func(ctx context.Context, _ *trap, _ func()) error { return middleware.Tx(ctx).Rollback() },
		"refused next step":  trapped(sqlhook.Statement, "", refusal, nil),
		"refused commit":     trapped(sqlhook.Commit, "", refusal, nil),
		"lost commit":        trapped(sqlhook.Commit, "", sqlhook.ErrCut, nil),
		"lost response":      trapped(sqlhook.CommitDone, "", sqlhook.ErrCut, nil),

		"refused restoring":                  trapped(sqlhook.Statement, "SET ", refusal, nil),
		"refused restoring after a rollback": trapped(sqlhook.Statement, "SET ", refusal, sql.ErrNoRows),
	}
}

// A pool's next user would lose its writes in silence on a connection with autocommit off, or with a transaction open.
func TestNoFaultLeavesAChangedSessionInThePool(t *testing.T) {
	t.Parallel()
	type work = func(context.Context, *core.Tx) error
	single := func(claim func(key string) core.Claim) func(context.Context, *core.Store, string, work) error {
		return func(ctx context.Context, store *core.Store, key string, do work) error {
			_, err := store.Process(ctx, core.WithLockWait(claim(key), new(core.LockWait)), do)
			return err
		}
	}
	group := func(ctx context.Context, store *core.Store, key string, do work) error {
		claims := []core.Claim{claimOf(key), claimOf(key + " too")}
		return store.ProcessGroup(ctx, claims, func(tx *core.Tx) (int, error) { return 2, do(tx.Context(ctx, &claims[0]), tx) })
	}
	for name, path := range map[string]struct {
		process func(context.Context, *core.Store, string, work) error
		option  deduplicator.Option

		hasLevelInDSN bool
	}{
		"single":           {process: single(claimOf)},
		"without a claim":  {process: single(func(key string) core.Claim { return core.Unrecorded("stock", key) })},
		"group":            {process: group},
		"group without XA": {process: group, option: deduplicator.NoXA()},

		"single, with the level in the DSN": {process: single(claimOf), hasLevelInDSN: true},
		"group, with the level in the DSN":  {process: group, hasLevelInDSN: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.MySQL)
			if path.hasLevelInDSN {
				database = database.AtReadCommitted(t)
			}
			var p trap
			db, admin := p.open(t, database), database.Open(t)
			store := core.StoreOf(open(t, db, path.option))
			exec(t, admin, "CREATE TABLE entries (kind varchar(40))")
			clean := sessionStates(t, admin)

			check := func(name string, prepare func(), end fault) {
				timed, stop := context.WithTimeout(t.Context(), time.Hour) // A deadline lowers wait_timeout.
				defer stop()
				ctx, cancel := context.WithCancelCause(timed)
				defer cancel(nil)
				err := errors.New("it has panicked")
				func() {
					defer func() { _ = recover() }()
					prepare()
					err = path.process(ctx, store, name, func(ctx context.Context, _ *core.Tx) error {
						noError(t, statements(enter(name))(ctx))
						return end(ctx, &p, func() { cancel(context.DeadlineExceeded) })
					})
				}()
				p.next.Store(nil)
				require.Equal(t, clean, sessionStates(t, db), name)
				written := count(t, admin, "SELECT COUNT(*) FROM entries WHERE kind = '"+name+"'")
				if mayBeUnknown := strings.HasPrefix(name, "lost") || name == "refused commit"; !mayBeUnknown {
					require.Equal(t, err == nil, written == 1, "%s: %d writes, error %v", name, written, err)
				}
			}
			for name, end := range poolFaults() {
				check(name, func() {}, end)
			}
			refusal, succeed := &mysql.MySQLError{Number: 1317}, poolFaults()["none"]
			check("refused begin", func() { p.set(sqlhook.Begin, "", refusal) }, succeed)
			check("unconfirmed setting", func() { p.set(sqlhook.StatementDone, "SET ", refusal) }, succeed)
			testdb.Want(t, admin, 0, "SELECT COUNT(*) FROM entries WHERE kind = 'late'")
		})
	}
}

// Without these three, a message takes BEGIN, the claim, the handler's statement and COMMIT.
func TestSafetyOnMySQLTakesThreeStatementsAtAnyLevel(t *testing.T) {
	t.Parallel()
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead} {
		var requests atomic.Int64
		network := &proxy{before: func(string) bool { requests.Add(1); return true }}
		db := network.inFrontOf(t, testdb.Create(t, testdb.MySQL)).Open(t)
		store := core.StoreOf(open(t, db, deduplicator.Isolation(level)))
		db.SetMaxOpenConns(1)
		for _, key := range []string{"prepares the statements", "counts"} {
			requests.Store(0)
			must(store.Process(t.Context(), waiting(key), func(ctx context.Context, _ *core.Tx) error {
				return statements("DO 0")(ctx)
			}))(t)
		}
		require.EqualValues(t, 4+3, requests.Load(), level)
	}
}
