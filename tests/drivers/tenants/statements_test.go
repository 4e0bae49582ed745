package tenants_test

import (
	"cmp"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// These tests check that the library's own statements and a handler's tenant do not disturb each other.

const waveOfEvents = 20

// runWaves handles waves of events, each of another order, until isEnough reports true. It returns how many it has sent.
func runWaves(t *testing.T, plugin message.RouterPlugin, handle message.NoPublishHandlerFunc, isEnough func() bool) (sent int) {
	t.Helper()
	return runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
		router.AddConsumerHandler("stock", "orders", broker, handle)
	}, isEnough)
}

func runWavesWithOutputs(t *testing.T, plugin message.RouterPlugin, handle message.HandlerFunc, isEnough func() bool) {
	t.Helper()
	runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
		router.AddHandler("shipping", "orders", broker, "out", discard{}, handle)
	}, isEnough)
}

func runWavesOn(
	t *testing.T, plugin message.RouterPlugin, addHandler func(*message.Router, message.Subscriber), isEnough func() bool,
) (sent int) {
	t.Helper()
	broker, router := aheadtest.NewSingleShard(), message.NewDefaultRouter(logs.ToTest(t))
	router.AddPlugin(plugin)
	addHandler(router, broker)
	defer routers.Run(t, router)()
	for sent == 0 || !isEnough() {
		require.Less(t, sent, 50*waveOfEvents, "the events have never run together")
		var wave []*message.Message
		for range waveOfEvents {
			sent++
			msg := newEvent("north", strconv.Itoa(sent), strconv.Itoa(sent))
			msg.Metadata.Set("version", "1")
			wave = append(wave, msg)
		}
		broker.Send(wave...)
		broker.AwaitAcks(t)
	}
	return sent
}

func TestHookFollowsTheTenantUnderGroupsWithRejectStale(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10),
		middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")))
	var calls atomic.Int64
	runWaves(t, plugin, func(msg *message.Message) error {
		if first, _ := c.firstIn.LoadOrStore(middleware.Tx(msg.Context()), msg.UUID); first != msg.UUID {
			c.hasShared.Store(true)
		}
		tenant := c.tenants[1+calls.Add(1)%2]
		return c.check(withTenant(msg.Context(), tenant), c.db.query, "handler", tenant)
	}, c.hasShared.Load)
	assert.Empty(t, c.wrong)
}

func TestHookFollowsTheTenantAfterAnEarlierMessageOfTheGroupHasChangedASetting(t *testing.T) {
	t.Parallel()
	for _, setting := range []string{"app.tenant", "role"} {
		t.Run(setting, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, setting, "PrepareConn"}, joinPool)}
			var calls atomic.Int64
			plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
			runWaves(t, plugin, func(msg *message.Message) error {
				if first, _ := c.firstIn.LoadOrStore(middleware.Tx(msg.Context()), msg.UUID); first != msg.UUID {
					c.hasShared.Store(true)
				}
				tenant := c.tenants[1+calls.Add(1)%2]
				ctx := withTenant(msg.Context(), tenant)
				err := c.check(ctx, c.db.query, "handler", tenant)
				_, auditErr := c.db.query(ctx, "SELECT set_config('app.user_id', 'ann', true)")
				return cmp.Or(err, auditErr)
			}, c.hasShared.Load)
			assert.Empty(t, c.wrong)
		})
	}
}

// Once any handler's role has been denied a table of the store, the store sets its own role to store each output.
func TestHookFollowsTheTenantAfterTheStoreHasSetItsRole(t *testing.T) {
	t.Parallel()
	for _, setting := range []string{"app.tenant", "role"} {
		t.Run(setting, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, technique{byHook, setting, "PrepareConn"}, joinPool)
			outbox := deduplicator.NewOutbox(s.store, discard{})
			var calls atomic.Int64
			sent := runWaves(t, middleware.Deduplicate(s.store, app.Key, middleware.AnyOrder()), func(msg *message.Message) error {
				calls.Add(1)
				if msg.Metadata.Get("event_id") == "1" {
					_, err := s.db.query(msg.Context(), "SET LOCAL ROLE pg_monitor")
					return cmp.Or(err, s.publish(msg.Context()))
				}
				for outputs, tenant := range s.tenants[1:] {
					ctx := withTenant(msg.Context(), tenant)
					var batch []*message.Message
					for range outputs {
						batch = append(batch, message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
					}
					err := outbox.Publish(ctx, middleware.Tx(ctx), "out", batch...)
					if err := cmp.Or(err, s.check(ctx, s.db.query, "handler", tenant)); err != nil {
						return err
					}
				}
				return nil
			}, func() bool { return true })
			assert.Greater(t, int(calls.Load()), sent, "the first event's output was not denied")
			assert.Empty(t, s.wrong)
		})
	}
}

// makeStoreSetItsRole lets one of the store's statements be denied after a handler. From then on the store sets its own role.
func (c *cell) makeStoreSetItsRole(t *testing.T) {
	t.Helper()
	runWaves(t, middleware.Deduplicate(c.store, app.Key, middleware.AnyOrder()), func(msg *message.Message) error {
		_, err := c.db.query(msg.Context(), "SET LOCAL ROLE pg_monitor")
		return cmp.Or(err, c.publish(msg.Context()))
	}, func() bool { return true })
}

// The store also sets its own role between a group's messages, for the guards and to store outputs.
func TestGroupKeepsTheHooksRoleAfterTheStoreHasSetItsOwn(t *testing.T) {
	t.Parallel()
	for _, reason := range []string{"guards", "outputs"} {
		t.Run(reason, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, "role", "PrepareConn"}, joinPool)}
			c.makeStoreSetItsRole(t)

			plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
			if reason == "guards" {
				plugin = middleware.Deduplicate(c.store, app.Key, middleware.Groups(10),
					middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")))
			}
			runWavesWithOutputs(t, plugin, func(msg *message.Message) (outputs []*message.Message, err error) {
				if first, _ := c.firstIn.LoadOrStore(middleware.Tx(msg.Context()), msg.UUID); first != msg.UUID {
					c.hasShared.Store(true)
				}
				if reason == "outputs" {
					outputs = append(outputs, message.NewMessage(watermill.NewUUID(), nil))
					delay.Message(outputs[0], delay.For(time.Hour))
				}
				return outputs, c.check(withTenant(msg.Context(), c.tenants[1]), c.db.query, "handler", c.tenants[1])
			}, c.hasShared.Load)
			assert.Empty(t, c.wrong)
		})
	}
}

func TestGroupGivesNoHandlerTheRoleThatTheLastOneHasSetBesideAHook(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "role", "PrepareConn"}, joinPool)}
	c.makeStoreSetItsRole(t)
	var inherited atomic.Int64
	plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10),
		middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")))
	runWaves(t, plugin, func(msg *message.Message) error {
		ctx, tx, role := msg.Context(), middleware.Tx(msg.Context()), ""
		if first, _ := c.firstIn.LoadOrStore(tx, msg.UUID); first != msg.UUID {
			c.hasShared.Store(true)
		}
		if err := tx.QueryRowContext(ctx, "SELECT current_user").Scan(&role); err != nil {
			return err
		}
		if role == "pg_monitor" {
			inherited.Add(1)
		}
		_, err := tx.ExecContext(ctx, "SET LOCAL ROLE pg_monitor")
		return err
	}, c.hasShared.Load)
	assert.Zero(t, inherited.Load())
}

func TestPublishInAGroupGivesNoHandlerThePreviousMessagesRole(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "role", "PrepareConn"}, joinPool)}
	c.makeStoreSetItsRole(t)
	var inherited atomic.Int64
	plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10),
		middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")))
	runWaves(t, plugin, func(msg *message.Message) error {
		ctx, tx, role := msg.Context(), middleware.Tx(msg.Context()), ""
		if first, _ := c.firstIn.LoadOrStore(tx, msg.UUID); first == msg.UUID {
			_, err := tx.ExecContext(ctx, "SET LOCAL ROLE pg_monitor")
			return err
		}
		c.hasShared.Store(true)
		_, err := tx.ExecContext(ctx, "SET LOCAL ROLE NONE")
		err = cmp.Or(err, c.publish(ctx), tx.QueryRowContext(ctx, "SELECT current_user").Scan(&role))
		if role == "pg_monitor" {
			inherited.Add(1)
		}
		return err
	}, c.hasShared.Load)
	assert.Zero(t, inherited.Load())
}

func TestChainedHandlerWithItsOwnRoleRunsOnceInEachModeOfPgx(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX).With(t, "default_query_exec_mode", mode)
			store, closePool, err := stores.Open(t.Context(), stores.OpenDB, database.DSN, poolSize)
			require.NoError(t, err)
			t.Cleanup(closePool)
			var calls atomic.Int64
			var hasChained atomic.Bool
			plugin := middleware.Deduplicate(store, app.Key, middleware.AnyOrder(), middleware.ChainTransactions())
			sent := runWaves(t, plugin, func(msg *message.Message) error {
				calls.Add(1)
				var isChained bool
				// This predefined role may not use the store's schema.
				query := "SELECT (" + testdb.InChain + "), set_config('role', 'pg_monitor', true)"
				err := middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), query).Scan(&isChained, new(string))
				hasChained.CompareAndSwap(false, isChained)
				return err
			}, func() bool { return hasChained.Load() || mode == "describe_exec" })
			assert.EqualValues(t, sent, calls.Load())
			testdb.Want(t, store.DB(), sent, "SELECT COUNT(*) FROM processed_messages")
		})
	}
}
