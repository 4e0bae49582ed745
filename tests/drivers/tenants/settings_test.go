package tenants_test

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// These tests check that a pool's hook and the settings of a transaction group's handlers do not disturb each other.

const setUser = "SELECT set_config('app.user_id', 'ann', true)"

// placeInGroup returns how many messages have run before msg in its transaction.
func (c *cell) placeInGroup(msg *message.Message) int {
	count, _ := c.firstIn.LoadOrStore(middleware.Tx(msg.Context()), new(atomic.Int64))
	return int(count.(*atomic.Int64).Add(1) - 1)
}

func TestEachHandlerOfAGroupRunsAsItsTenantBesideAHook(t *testing.T) {
	t.Parallel()
	// Each of these handlers returns the context for its next statement, and the tenant that it expects there.
	for name, begin := range map[string]func(ctx context.Context, c *cell, place int) (context.Context, string, error){
		"it sets a user first": func(ctx context.Context, c *cell, place int) (context.Context, string, error) {
			ctx = withTenant(ctx, c.tenants[1+place%2])
			_, err := c.db.query(ctx, setUser)
			return ctx, tenantOf(ctx), err
		},
		"it sets a user first, without a context": func(ctx context.Context, c *cell, _ int) (context.Context, string, error) {
			_, err := middleware.Tx(ctx).ExecContext(context.Background(), setUser)
			return ctx, tenantOf(ctx), err
		},
		"it sets another tenant, without a context": func(ctx context.Context, c *cell, _ int) (context.Context, string, error) {
			_, err := middleware.Tx(ctx).ExecContext(context.Background(), c.set(c.tenants[3], forTransaction))
			return ctx, c.tenants[3], err
		},
		"the first one replaces the hook's tenant": func(ctx context.Context, c *cell, place int) (context.Context, string, error) {
			ctx = withTenant(ctx, c.tenants[1])
			if place > 0 {
				return ctx, c.tenants[1], nil
			}
			err := c.check(ctx, c.db.query, "first handler", c.tenants[1])
			_, setErr := c.db.query(ctx, c.set(c.tenants[3], forTransaction))
			return ctx, c.tenants[3], cmp.Or(err, setErr)
		},
	} {
		for _, setting := range []string{"app.tenant", "role"} {
			t.Run(name+"/"+setting, func(t *testing.T) {
				t.Parallel()
				c := &cell{site: newSite(t, technique{byHook, setting, "PrepareConn"}, joinPool)}
				c.makeStoreSetItsRole(t)
				plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10),
					middleware.RejectStale(ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")))
				runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
					router.AddMiddleware(c.rotateTenants(2))
					router.AddConsumerHandler("shipping", "orders", broker, func(msg *message.Message) error {
						place := c.placeInGroup(msg)
						c.hasShared.CompareAndSwap(false, place > 1)
						ctx, tenant, err := begin(msg.Context(), c, place)
						return cmp.Or(err, c.check(ctx, c.db.query, "handler", tenant))
					})
				}, c.hasShared.Load)
				assert.Empty(t, c.wrong)
			})
		}
	}
}

// author says who changes a setting for all messages of a set-based handler.
type author string

const (
	handlerAtFirst       author = "the handler, at first"
	handlerAfterAMessage author = "the handler, after a statement for one message"
	handlerForAMessage   author = "the handler, with one message's context"
	wrapperOfEachMessage author = "a wrapper"
)

func TestSettingForAWholeSetGivesNoMessageAWrongTenant(t *testing.T) {
	t.Parallel()
	for _, by := range []author{handlerAtFirst, handlerAfterAMessage, wrapperOfEachMessage} {
		for name, setsTenant := range map[string]bool{"a tenant": true, "a user": false} {
			for _, tenants := range []int64{1, 2} {
				t.Run(fmt.Sprintf("%s/%s/%d in the contexts", by, name, tenants), func(t *testing.T) {
					t.Parallel()
					c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
					setting, ownTenant := setUser, noTenant
					if setsTenant {
						setting, ownTenant = c.set(c.tenants[3], forTransaction), c.tenants[3]
					}
					plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
					sent := runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
						router.AddMiddleware(c.rotateTenants(tenants))
						router.AddConsumerHandler("stock", "orders", broker, c.batchWithSetting(by, setting, ownTenant))
					}, c.hasShared.Load)
					assert.Empty(t, c.wrong)
					testdb.Want(t, c.store.DB(), sent, "SELECT COUNT(*) FROM processed_messages")
					testdb.Want(t, c.store.DB(), 0, "SELECT COUNT(*) FROM held_messages")
				})
			}
		}
	}
}

func TestSettingAheadOfTheMessagesLetsASetCommitTogether(t *testing.T) {
	t.Parallel()
	for _, hooksSetting := range []string{"app.tenant", "role", "search_path"} {
		for name, setsTenant := range map[string]bool{"a tenant": true, "a user": false} {
			t.Run(hooksSetting+"/"+name, func(t *testing.T) {
				t.Parallel()
				c := &cell{site: newSite(t, technique{byHook, hooksSetting, "PrepareConn"}, joinPool)}
				setting, ownTenant := setUser, noTenant
				if setsTenant {
					setting, ownTenant = c.set(c.tenants[3], forTransaction), c.tenants[3]
				}
				plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
				runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
					router.AddMiddleware(c.rotateTenants(1))
					router.AddConsumerHandler("stock", "orders", broker, c.batchWithSetting(handlerAtFirst, setting, ownTenant))
				}, c.hasSharedCommit)
				assert.Empty(t, c.wrong)
			})
		}
	}
}

// batchWithSetting returns a set-based handler that sends the statement setting, and then checks the tenant of the set's
// context and of each message's. It expects ownTenant, or else the context's tenant.
func (c *cell) batchWithSetting(by author, setting, ownTenant string) message.NoPublishHandlerFunc {
	check := func(ctx context.Context) error {
		return c.check(ctx, c.db.query, "handler", cmp.Or(ownTenant, tenantOf(ctx)))
	}
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) (err error) {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		if by == handlerAfterAMessage {
			_, err = c.db.query(msgs[0].Context(), "SELECT 'any'")
		}
		if by != wrapperOfEachMessage && err == nil {
			_, err = c.db.query(ctx, setting)
		}
		if err != nil {
			return err
		}
		err = check(ctx)
		for _, msg := range msgs {
			err = cmp.Or(err, check(msg.Context()))
		}
		return err
	})
	if by != wrapperOfEachMessage {
		return batch
	}
	return c.wrapWithSetting(batch, setting)
}

// wrapWithSetting returns a handler that sends the statement setting for each message, and then passes it on to batch.
func (c *cell) wrapWithSetting(batch message.NoPublishHandlerFunc, setting string) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		if _, err := c.db.query(msg.Context(), setting); err != nil {
			return err
		}
		return batch(msg)
	}
}

func TestWrappersSettingDoesNotLetAMessagesTenantReachTheNext(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	batch := middleware.Batch(func(_ context.Context, msgs []*message.Message) (err error) {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		for _, msg := range msgs {
			checkErr := c.check(msg.Context(), c.db.query, "handler", tenantOf(msg.Context()))
			_, setErr := c.db.query(msg.Context(), c.set(c.tenants[3], forTransaction))
			err = cmp.Or(err, checkErr, setErr)
		}
		return err
	})
	plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
	runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
		router.AddMiddleware(c.rotateTenants(1))
		router.AddConsumerHandler("stock", "orders", broker, c.wrapWithSetting(batch, setUser))
	}, c.hasShared.Load)
	assert.Empty(t, c.wrong)
}

func TestSettingGivesNoWrongTenantToAContextThatTheHandlerBuilds(t *testing.T) {
	t.Parallel()
	for _, by := range []author{handlerAtFirst, handlerForAMessage, wrapperOfEachMessage} {
		for _, parent := range []string{"the set's context", "an empty context"} {
			t.Run(fmt.Sprintf("%s/from %s", by, parent), func(t *testing.T) {
				t.Parallel()
				c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
				c.wantRightTenants(t, c.batchThatBuildsContexts(by, parent == "an empty context"), c.hasShared.Load)
			})
		}
	}
}

// batchThatBuildsContexts returns a set-based handler that sets a user, and then checks each message's tenant with a
// context that is not derived from that message's.
func (c *cell) batchThatBuildsContexts(by author, startsEmpty bool) message.NoPublishHandlerFunc {
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) (err error) {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		if by == handlerAtFirst {
			_, err = c.db.query(ctx, setUser)
		}
		if by == handlerForAMessage {
			_, err = c.db.query(msgs[0].Context(), setUser)
		}
		tx, parent := middleware.Tx(ctx), ctx
		if startsEmpty {
			parent = middleware.WithTx(context.Background(), tx)
		}
		for _, msg := range msgs {
			tenant := tenantOf(msg.Context())
			err = cmp.Or(err, c.check(withTenant(parent, tenant), queryOn(tx), "handler", tenant))
		}
		return err
	})
	if by != wrapperOfEachMessage {
		return batch
	}
	return c.wrapWithSetting(batch, setUser)
}

func TestHookFollowsEachMessageOfASetBasedHandlerThatSetsItsUser(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	handle := middleware.Batch(func(_ context.Context, msgs []*message.Message) (err error) {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		for i, msg := range msgs {
			ctx := withTenant(msg.Context(), c.tenants[1+i%2])
			checkErr := c.check(ctx, c.db.query, "handler", tenantOf(ctx))
			_, setErr := c.db.query(ctx, setUser)
			err = cmp.Or(err, checkErr, setErr)
		}
		return err
	})
	runWaves(t, middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder()), handle, c.hasShared.Load)
	assert.Empty(t, c.wrong)
}

// rotateTenants returns a middleware that puts count tenants into the messages' contexts in turn.
func (c *cell) rotateTenants(count int64) message.HandlerMiddleware {
	var calls atomic.Int64
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			msg.SetContext(withTenant(msg.Context(), c.tenants[1+calls.Add(1)%count]))
			return next(msg)
		}
	}
}
