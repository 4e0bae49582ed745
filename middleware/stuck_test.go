package middleware_test

import (
	"context"
	"database/sql/driver"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These tests run in real time, because virtual time does not advance while a goroutine waits for a lock of database/sql.

const (
	readmePoolSize = 20
	stuckWarning   = "a connection has not returned to the pool"
)

// city is a column's type. Its Value panics without a name, and its Scan panics at a NULL.
type city struct{ name *string }

func (c city) Value() (driver.Value, error) { return *c.name, nil }

func (c *city) Scan(value any) error {
	c.name = new(string(value.([]byte)))
	return nil
}

func (r *stuckRig) panicInValue(msg *message.Message) error {
	query := core.StoreOf(r.store).Database().Bind("SELECT id FROM effects WHERE id = ?")
	return middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), query, city{}).Scan(new(string))
}

// panicInScan never returns, because the panic runs a deferred Close that waits for Scan.
func panicInScan(msg *message.Message) error {
	return middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), "SELECT NULL").Scan(new(city))
}

// slowColumn is a column's type whose Scan and Value wait until the channel is closed.
type slowColumn chan struct{}

func (c slowColumn) Scan(any) error { <-c; return nil }

func (c slowColumn) Value() (driver.Value, error) { <-c; return "slow", nil }

func (c slowColumn) query(msg *message.Message) error {
	return middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), "SELECT 1").Scan(c)
}

// lookUp returns a handler that passes the column to a statement.
func (r *stuckRig) lookUp(column slowColumn) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		query := core.StoreOf(r.store).Database().Bind("SELECT COUNT(*) FROM effects WHERE id = ?")
		return middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), query, column).Scan(new(int))
	}
}

// stuckRig is the README's service, or the plugin with its default retries.
type stuckRig struct {
	*plainRig
	shard    *aheadtest.Broker
	poisoned topic
	isPlugin bool
}

// stuckCases has the databases on which the middlewares and the plugin run a test.
type stuckCases struct{ middlewares, plugin []testdb.Driver }

// shortOrAll returns short, or in the long form both engines on all of drivers. Each lost connection takes five seconds.
func shortOrAll(short stuckCases, drivers []testdb.Driver) stuckCases {
	if need.Long() {
		return stuckCases{drivers, drivers}
	}
	return short
}

func (c stuckCases) run(t *testing.T, test func(r *stuckRig)) {
	t.Helper()
	t.Parallel()
	for engine, drivers := range map[string][]testdb.Driver{"middlewares": c.middlewares, "plugin": c.plugin} {
		if len(drivers) == 0 {
			continue
		}
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
				test(newStuckRig(t, database, engine == "plugin"))
			})
		})
	}
}

func newStuckRig(t *testing.T, database *testdb.Database, isPlugin bool) *stuckRig {
	t.Helper()
	db := database.Open(t)
	db.SetMaxOpenConns(readmePoolSize)
	return &stuckRig{plainRig: asPlain(newRigOn(t, db)), shard: aheadtest.NewSingleShard(), isPlugin: isPlugin}
}

// start runs a handler that calls bad before the effect of each event whose id begins with "bad".
func (r *stuckRig) start(timeout time.Duration, bad message.NoPublishHandlerFunc, pluginOptions ...middleware.PluginOption) {
	r.Helper()
	shortGrace := before(func(msg *message.Message) error {
		msg.SetContext(executor.LimitGrace(msg.Context(), 100*time.Millisecond))
		return nil
	})
	if r.isPlugin {
		pluginOptions = append(pluginOptions, middleware.Concurrency(16), middleware.Logger(r.log))
		r.router.AddPlugin(deduplicate(r.store, byID, pluginOptions...))
		r.router.AddMiddleware(shortGrace, watermillmw.Timeout(timeout))
	} else {
		failures := must(middleware.NewFailureHandling(r.store, &r.poisoned, nil, "poison", middleware.Logger(r.log)))(r)
		r.router.AddMiddleware(failures, shortGrace, watermillmw.Timeout(timeout),
			r.partitioning(middleware.Concurrency(16)), r.deduplication())
	}
	r.router.AddConsumerHandler("stock", "orders", r.shard, func(msg *message.Message) error {
		if strings.HasPrefix(msg.Metadata["event_id"], "bad") {
			if err := bad(msg); err != nil {
				return err
			}
		}
		return effect(msg)
	})
	r.run(r.router)
}

// send adds n events, each of its own entity.
func (r *stuckRig) send(prefix string, n int) {
	for i := range n {
		id := prefix + strconv.Itoa(i)
		r.shard.Send(event(id, "order_id", id, envelope.PartitionKey, id))
	}
}

// setAside counts the messages that are poisoned, or held without a further retry.
func (r *stuckRig) setAside() int {
	return len(r.poisoned.ids()) + r.count("SELECT COUNT(*) FROM held_messages WHERE reason = 'permanent'")
}

// wantTwoBadEventsToCost sends two bad events, and then ten healthy ones.
func (r *stuckRig) wantTwoBadEventsToCost(connections int) {
	r.Helper()
	r.send("bad", 2)
	wait.Until(r, "the first bad event to be set aside", func() bool { return r.setAside() > 0 })
	wait.Until(r, "the second bad event to be set aside", func() bool { return r.setAside() == 2 })
	r.send("good", 10)
	r.await(10, "SELECT COUNT(*) FROM effects")
	r.awaitKeptConnections(connections)
	wantEqual(r, readmePoolSize, r.db.Stats().MaxOpenConnections)
	r.wantOneWarning()
}

func (r *stuckRig) awaitKeptConnections(n int) {
	r.Helper()
	wait.Until(r, "only "+strconv.Itoa(n)+" connections to be in use", func() bool { return r.db.Stats().InUse == n })
}

func (r *stuckRig) wantOneWarning() {
	r.Helper()
	wantEqual(r, 1, r.countWarnings())
}

// countWarnings counts the warnings about a connection that has not returned.
func (r *stuckRig) countWarnings() int {
	namesAnotherCause := func(line logs.Entry) bool { return !strings.Contains(line.Err.Error(), stuckWarning) }
	return len(slices.DeleteFunc(r.logLines("Check the set-up"), namesAnotherCause))
}

func TestPanicInValueCostsOneConnection(t *testing.T) {
	short := stuckCases{middlewares: []testdb.Driver{testdb.SQLite}, plugin: []testdb.Driver{testdb.PGX}}
	shortOrAll(short, testdb.Servers).run(t, func(r *stuckRig) {
		r.start(time.Minute, r.panicInValue)
		r.wantTwoBadEventsToCost(2)
	})
}

func TestPanicInValueCostsThreeConnectionsIfTheHandlerRollsBack(t *testing.T) {
	shortOrAll(stuckCases{middlewares: []testdb.Driver{testdb.PGX}}, testdb.Remote).run(t, func(r *stuckRig) {
		r.start(2*time.Second, func(msg *message.Message) error {
			defer func() { _ = middleware.Tx(msg.Context()).Rollback() }()
			return r.panicInValue(msg)
		})
		r.wantTwoBadEventsToCost(6)
	})
}

func TestPanicInScanCostsThreeConnections(t *testing.T) {
	// The next test covers the plugin in the short form.
	shortOrAll(stuckCases{middlewares: []testdb.Driver{testdb.PGX}}, testdb.Remote).run(t, func(r *stuckRig) {
		r.start(2*time.Second, panicInScan)
		r.wantTwoBadEventsToCost(6)
	})
}

func TestValueThatHangsCostsThreeConnections(t *testing.T) {
	shortOrAll(stuckCases{plugin: []testdb.Driver{testdb.PGX}}, testdb.Remote).run(t, func(r *stuckRig) {
		column := make(slowColumn)
		defer close(column)
		r.start(2*time.Second, r.lookUp(column))
		r.wantTwoBadEventsToCost(6)
	})
}

func TestPanicInScanInAGroupCountsAgainstItsMessage(t *testing.T) {
	drivers := []testdb.Driver{testdb.PGX}
	if need.Long() {
		drivers = testdb.Remote
	}
	stuckCases{plugin: drivers}.run(t, func(r *stuckRig) {
		var transactions sync.Map
		var culprit atomic.Pointer[string] // the first event that follows another in its transaction
		r.send("bad", 300)
		r.start(2*time.Second, func(msg *message.Message) error {
			id := msg.Metadata["event_id"]
			if _, isShared := transactions.LoadOrStore(middleware.Tx(msg.Context()), true); isShared {
				culprit.CompareAndSwap(nil, &id)
			}
			if chosen := culprit.Load(); chosen != nil && *chosen == id {
				return panicInScan(msg)
			}
			return nil
		}, middleware.Groups(50))
		wait.Until(r, "the culprit to be set aside", func() bool { return r.setAside() == 1 })
		r.await(299, "SELECT COUNT(*) FROM effects")
		r.awaitKeptConnections(3)
	})
}

// awaitEffectAfterTwoHangs sends one event whose handler uses the column, and frees the column at the third attempt.
func (r *stuckRig) awaitEffectAfterTwoHangs(column slowColumn, use message.NoPublishHandlerFunc) {
	r.Helper()
	var calls atomic.Int32
	r.start(2*time.Second, func(msg *message.Message) error {
		if calls.Add(1) == 3 {
			close(column)
		}
		return use(msg)
	})
	r.send("bad", 1)
	r.await(1, "SELECT COUNT(*) FROM effects")
}

func TestScanThatHangsTwiceIsRetriedWithoutAWarning(t *testing.T) {
	if !need.Long() {
		t.Skip("two attempts must time out; set TEST_LONG")
	}
	stuckCases{testdb.Remote, testdb.Remote}.run(t, func(r *stuckRig) {
		column := make(slowColumn)
		r.awaitEffectAfterTwoHangs(column, column.query)
		wantEqual(r, 0, r.setAside())
		wantEqual(r, 0, r.countWarnings())
		r.awaitKeptConnections(0)
	})
}

func TestValueThatHangsTwiceIsRetriedWithoutAWarning(t *testing.T) {
	if !need.Long() {
		t.Skip("two attempts must time out; set TEST_LONG")
	}
	stuckCases{testdb.Remote, testdb.Remote}.run(t, func(r *stuckRig) {
		column := make(slowColumn)
		r.awaitEffectAfterTwoHangs(column, r.lookUp(column))
		wantEqual(r, 0, r.setAside())
		wantEqual(r, 0, r.countWarnings())
		r.awaitKeptConnections(0)
	})
}

func TestSlowStatementWithoutAContextDoesNotCountAgainstItsMessage(t *testing.T) {
	if !need.Long() {
		t.Skip("four attempts must time out; set TEST_LONG")
	}
	drivers := []testdb.Driver{testdb.PGX}
	stuckCases{drivers, drivers}.run(t, func(r *stuckRig) {
		var calls atomic.Int32
		r.start(2*time.Second, func(msg *message.Message) (err error) {
			if calls.Add(1) <= 4 {
				_, err = middleware.Tx(msg.Context()).ExecContext(context.WithoutCancel(msg.Context()), "SELECT pg_sleep(600)")
			}
			return err
		})
		r.send("bad", 1)
		r.await(1, "SELECT COUNT(*) FROM effects")
		wantEqual(r, 0, r.setAside())
		wantEqual(r, 0, r.countWarnings())
	})
}

func TestConnectionThatHasReturnedDoesNotCountAgainstItsMessage(t *testing.T) {
	if !need.Long() {
		t.Skip("three attempts must time out; set TEST_LONG")
	}
	stuckCases{testdb.Remote, testdb.Remote}.run(t, func(r *stuckRig) {
		var calls atomic.Int32
		columns := []slowColumn{make(slowColumn), make(slowColumn), make(slowColumn)}
		r.start(2*time.Second, func(msg *message.Message) error {
			call := int(calls.Add(1)) - 1
			if call > 0 && call <= len(columns) {
				close(columns[call-1])
			}
			if call < len(columns) {
				return columns[call].query(msg)
			}
			return nil
		})
		r.send("bad", 1)
		r.await(1, "SELECT COUNT(*) FROM effects")
		wantEqual(r, 0, r.setAside())
		r.awaitKeptConnections(0)
	})
}
