package middleware_test

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var errLockTimeout = &pgconn.PgError{Code: "55P03", Message: "canceling statement due to lock timeout"}

// rowLock imitates a lock of another session. While it lasts, each wait for it fails with err after the timeout.
type rowLock struct {
	lasts, timeout time.Duration
	err            error
}

// delays takes the lock now, and returns a handler that calls next only when the lock has ended.
func (l rowLock) delays(next message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	end := time.Now().Add(l.lasts)
	return func(msg *message.Message) error {
		switch ctx := msg.Context(); {
		case !async.Pause(ctx, min(l.timeout, time.Until(end))):
			return ctx.Err()
		case time.Now().Before(end):
			return l.err
		}
		return next(msg)
	}
}

func (r *failureRig) wantWaitWithoutOutage(source, cause string) {
	r.Helper()
	line := r.lastLine("Message waits")
	wantFields(r, line, map[string]string{"source": source})
	assert.Regexp(r, cause, line.Err.Error())
	wantEqual(r, 0, r.countWarnings("not available"))
}

func TestLockTimeoutsUseNoAttempt(t *testing.T) {
	onTimeouts(t, func(r *failureRig, start func(int, message.NoPublishHandlerFunc)) {
		lock := rowLock{lasts: 45 * time.Second, timeout: 6 * time.Second, err: errLockTimeout}
		start(2, lock.delays(effect))
		time.Sleep(7 * time.Second)
		r.wantWaitWithoutOutage("locks", errLockTimeout.Message)
		r.shard.AwaitAcks(r)
		wantEqual(r, 0, r.failedMessages())
		r.want(2, "SELECT COUNT(*) FROM effects")
	})
}

func TestShortTimeoutAfterALockTimeoutUsesNoAttempt(t *testing.T) {
	t.Parallel()
	const limit = 500 * time.Millisecond
	for name, build := range singleAttempts {
		for kind, timeouts := range map[string]struct{ outer, inner, subscriber time.Duration }{
			"Timeout": {inner: limit, subscriber: time.Hour}, "HandlerTimeout": {inner: time.Hour, subscriber: limit},
			"Timeout first": {outer: 3 * limit, inner: time.Hour, subscriber: time.Hour},
		} {
			virtualFailures(t, name+"/"+kind, func(r *failureRig) {
				middlewares := build(r, chain{watermillmw.Timeout(timeouts.inner)})
				if timeouts.outer > 0 {
					middlewares = slices.Insert(middlewares, 0, watermillmw.Timeout(timeouts.outer))
				}
				lock := rowLock{lasts: 5 * time.Second, timeout: limit * 2 / 3, err: errLockTimeout}
				r.startShards(1, timeouts.subscriber, lock.delays(effect), middlewares)
				r.shard.AwaitAcks(r)
				wantEqual(r, 0, r.failedMessages())
				r.want(1, "SELECT COUNT(*) FROM effects")
			})
		}
	}
}

func TestMessageThatHangsAfterALockFails(t *testing.T) {
	onTimeouts(t, func(r *failureRig, start func(int, message.NoPublishHandlerFunc)) {
		lock := rowLock{lasts: 5 * time.Second, timeout: 2 * time.Second, err: errLockTimeout}
		start(1, lock.delays(awaitsItsContext))
		time.Sleep(time.Minute)
		wantEqual(r, 1, r.failedMessages())
	})
}

// Each message holds the row while it hangs, so the others meet lock timeouts before each of their own hangs.
func TestMessagesThatHangWithASharedRowFailAtTheirFirstHang(t *testing.T) {
	const orders = 4
	onTimeouts(t, func(r *failureRig, start func(int, message.NoPublishHandlerFunc)) {
		row := make(chan struct{}, 1)
		var hangs atomic.Int64
		start(orders, func(msg *message.Message) error {
			select {
			case row <- struct{}{}:
				defer func() { <-row }()
				hangs.Add(1)
				return awaitsItsContext(msg)
			case <-time.After(1700 * time.Millisecond):
				return errLockTimeout
			}
		})
		time.Sleep(2 * time.Minute)
		wantEqual(r, orders, r.failedMessages())
		wantEqual(r, orders, int(hangs.Load()))
	})
}

func TestStatementTimeoutsAndMarkedLockTimeoutsUseAnAttempt(t *testing.T) {
	t.Parallel()
	for name, err := range map[string]error{
		"statement_timeout": &pgconn.PgError{Code: "57014"}, "max_statement_time": &mysql.MySQLError{Number: 1969},
		"Permanent": middleware.Permanent(errLockTimeout), "RetryAfter": middleware.RetryAfter(errLockTimeout, time.Second),
	} {
		lock := rowLock{lasts: time.Hour, timeout: 6 * time.Second, err: err}
		wantPoisoned := func(r *failureRig) {
			r.sendAndSleep("1", 7*time.Second)
			r.wantEffectCount(0)
			r.wantDeadLetters("1")
		}
		virtualFailures(t, name, func(r *failureRig) {
			r.start(lock.delays(effect), chain{r.failureHandling(singleAttempt), r.deduplication()})
			wantPoisoned(r)
		})
		virtualFailures(t, name+" in a middleware", func(r *failureRig) {
			r.start(effect, chain{r.failureHandling(singleAttempt), before(lock.delays(failsWith(nil))), r.deduplication()})
			wantPoisoned(r)
		})
	}
}

func TestLockTimeoutsInAMiddlewareUseNoAttempt(t *testing.T) {
	onProtections(t, func(r *failureRig, protection chain) {
		lock := rowLock{lasts: 2 * time.Minute, timeout: 5 * time.Second, err: errLockTimeout}
		readTenant := before(lock.delays(failsWith(nil)))
		r.start(effect, chain{r.failureHandling(singleAttempt), readTenant}, protection)
		r.sendAndSleep("1", time.Minute)
		r.wantWaitWithoutOutage("locks", errLockTimeout.Message)
		r.shard.AwaitAcks(r)
		r.wantEffectCount(1)
		r.wantNoDeadLetters()
	})
}

func TestBriefLockIsNoWait(t *testing.T) {
	onProtections(t, func(r *failureRig, protection chain) {
		lock := rowLock{lasts: 200 * time.Millisecond, err: errLockTimeout}
		r.start(lock.delays(effect), chain{r.failureHandling()}, protection)
		r.sendAndSleep("1", time.Second)
		r.wantEffectCount(1)
		r.wantNoDeadLetters()
		assert.Empty(r, r.logLines("Message waits"))
	})
}

func TestAttemptWithoutFailureHandlingOutlastsTenLockTimeouts(t *testing.T) {
	t.Parallel()
	virtualPlain(t, "deduplication", func(r *plainRig) {
		lock := rowLock{lasts: 525 * time.Second, timeout: 50 * time.Second, err: errLockTimeout}
		r.consume(lock.delays(effect), r.deduplication())
		r.deliverAndWantAck(event("1"))
		r.want(1, "SELECT COUNT(*) FROM effects")
	})
}

// Nothing redelivers or retries these messages, so an error would lose or poison them.
func TestAttemptWithoutFailureHandlingOutwaitsABackup(t *testing.T) {
	t.Parallel()
	length := 6 * time.Second
	if need.Long() {
		length = 30 * time.Second
	}
	var backups sync.WaitGroup // Unlike t.Parallel, it lets all cases wait at once.
	defer backups.Wait()
	for _, name := range []string{"all three", "RejectStale", "no version", "stale rejection"} {
		backups.Go(func() {
			t.Run(name, func(t *testing.T) {
				database := testdb.Create(t, testdb.MySQL)
				if !testdb.IsMariaDB(testdb.MySQL) { // Without this setting, the claim's context ends any wait on MySQL.
					database = database.With(t, "innodb_lock_wait_timeout", "5")
				}
				r := asPlain(newRig(t, database))
				r.consume(effect, plainSetUps[name](r)...)
				dump, unlocked := must(r.db.Conn(t.Context()))(t), make(chan error, 1)
				must(dump.ExecContext(t.Context(), "LOCK TABLES processed_messages READ, entity_versions READ, effects READ"))(t)
				time.AfterFunc(length, func() {
					_, err := dump.ExecContext(t.Context(), "UNLOCK TABLES")
					unlocked <- errors.Join(err, dump.Close())
				})
				assert.NoError(t, r.deliver(orderEvent{id: "1", order: "a", version: "1"}.message()))
				require.NoError(t, <-unlocked)
				r.want(1, "SELECT COUNT(*) FROM effects")
			})
		})
	}
}

func TestSerializationFailuresAreNotLoggedAsAnOutage(t *testing.T) {
	onProtections(t, func(r *failureRig, protection chain) {
		conflict := &pgconn.PgError{Code: "40001", Message: "could not serialize access"}
		lock := rowLock{lasts: 10 * time.Second, err: conflict}
		r.start(lock.delays(effect), chain{r.failureHandling()}, protection)
		r.sendAndSleep("1", 20*time.Second)
		r.wantWaitWithoutOutage("conflicts", conflict.Message)
		r.wantEffectCount(1)
		r.wantNoDeadLetters()
	})
}

// Seven messages need the locked row, under Concurrency(8). The lock outlasts their Timeout.
func TestMigrationsLockMakesMessagesWait(t *testing.T) {
	t.Parallel()
	const blocked, others, timeout = 7, 20, 8 * time.Second
	for row, name := range []string{"deduplication", "plugin"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.InTurn(row, testdb.Remote), func(t *testing.T, database *testdb.Database) {
				setting, value := "lock_timeout", "1s"
				if database.Driver == testdb.MySQL {
					setting, value = "innodb_lock_wait_timeout", "1"
				}
				r := &failureRig{plainRig: asPlain(newRig(t, database.With(t, setting, value))), poisoned: strictTopic()}
				r.db.SetMaxOpenConns(12)
				r.exec("CREATE TABLE stock (product integer PRIMARY KEY, sold integer NOT NULL)")
				r.exec("INSERT INTO stock VALUES (1, 0)")
				migration := must(database.Open(t).BeginTx(t.Context(), nil))(t)
				must(migration.Exec("UPDATE stock SET sold = 100"))(t)
				r.startShards(blocked+1, time.Hour, func(msg *message.Message) error {
					if strings.HasPrefix(msg.Metadata["order_id"], "0") { // Shard 0 has the orders that need no lock.
						return effect(msg)
					}
					return access.Exec(msg.Context(), "UPDATE stock SET sold = sold + 1")
				}, singleAttempts[name](r, chain{watermillmw.Timeout(timeout)}))

				lockEnd := time.After(timeout + time.Second)
				require.Eventually(t, func() bool { return len(r.logLines("Message waits")) > 0 }, patience, 10*time.Millisecond)
				r.wantWaitWithoutOutage("locks", "lock timeout|Lock wait timeout")
				r.shard.Send(eventsOfOrders("0-", others)...)
				testdb.Await(t, r.db, 1+others, "SELECT COUNT(*) FROM effects")
				<-lockEnd
				noError(t, migration.Commit())
				r.shard.AwaitAcks(t)
				wantEqual(r, 0, r.failedMessages())
				r.want(100+blocked, "SELECT sold FROM stock")
			})
		})
	}
}
