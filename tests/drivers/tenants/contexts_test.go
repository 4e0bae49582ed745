package tenants_test

import (
	"cmp"
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// These tests check that a statement gets the same tenant from a pool's hook in a transaction group as when its message
// runs singly, whichever context the handler gives it.

func TestStatementForAWholeSetRunsAsEachMessagesTenant(t *testing.T) {
	t.Parallel()
	for name, contextFor := range map[string]func(set context.Context) context.Context{
		"the set's context": func(set context.Context) context.Context { return set },
		"no context":        func(context.Context) context.Context { return context.Background() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
			batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) (err error) {
				c.hasShared.CompareAndSwap(false, len(msgs) > 1)
				for _, msg := range msgs {
					err = cmp.Or(err, c.check(contextFor(ctx), queryOn(middleware.Tx(ctx)), "handler", tenantOf(msg.Context())))
				}
				return err
			})
			c.wantRightTenants(t, batch, c.hasShared.Load)
		})
	}
}

func TestRollbackOfASettingGivesAMessageOfASetNoWrongTenant(t *testing.T) {
	t.Parallel()
	for name, parentOf := range map[string]func(set context.Context, msg *message.Message) context.Context{
		"the message's context": func(_ context.Context, msg *message.Message) context.Context { return msg.Context() },
		"the set's context":     func(set context.Context, _ *message.Message) context.Context { return set },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
			batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
				if len(msgs) == 1 {
					return nil // The hook does not run again after a single message's own setting.
				}
				c.hasShared.Store(true)
				tx, own := middleware.Tx(ctx), withTenant(parentOf(ctx, msgs[1]), c.tenants[2])
				_, beginErr := tx.ExecContext(withTenant(ctx, c.tenants[1]), "SAVEPOINT part")
				checkErr := c.check(own, queryOn(tx), "handler", c.tenants[2])
				_, setErr := tx.ExecContext(own, setUser)
				_, rollbackErr := tx.ExecContext(own, "ROLLBACK TO SAVEPOINT part")
				return cmp.Or(beginErr, checkErr, setErr, rollbackErr, c.check(own, queryOn(tx), "handler", c.tenants[2]))
			})
			runWaves(t, middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder()), batch, c.hasShared.Load)
			assert.Empty(t, c.wrong)
			testdb.Want(t, c.store.DB(), 0, "SELECT COUNT(*) FROM held_messages")
		})
	}
}

func TestLookupForTheSetDoesNotTakeAMessagesTenant(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) (err error) {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		tx := middleware.Tx(ctx)
		for _, msg := range msgs {
			own := msg.Context()
			checkErr := c.check(own, queryOn(tx), "handler", tenantOf(own))
			_, lookupErr := tx.ExecContext(ctx, "SELECT 1")
			_, setErr := tx.ExecContext(own, setUser)
			err = cmp.Or(err, checkErr, lookupErr, setErr, c.check(own, queryOn(tx), "handler", tenantOf(own)))
		}
		return err
	})
	c.wantRightTenants(t, batch, c.hasShared.Load)
}

func TestContextWithOnlyTheTransactionKeepsTheMessagesTenant(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"Groups", "Batch"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
			handle := inMode(mode, func(msg *message.Message) error {
				tx := middleware.Tx(msg.Context())
				err := c.check(middleware.WithTx(t.Context(), tx), queryOn(tx), "handler", tenantOf(msg.Context()))
				c.hasShared.CompareAndSwap(false, c.placeInGroup(msg) > 0 || errors.Is(err, deduplicator.ErrAlone))
				return err
			})
			c.wantRightTenants(t, handle, c.hasShared.Load)
		})
	}
}

func TestContextsThatDeriveFromTheMessagesLetTwoTenantsCommitTogether(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"Groups", "Batch"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
			handle := inMode(mode, func(msg *message.Message) error {
				tx := middleware.Tx(msg.Context())
				ctx := middleware.WithTx(context.WithoutCancel(msg.Context()), tx)
				_, err := tx.ExecContext(ctx, setUser)
				return cmp.Or(err, c.check(ctx, queryOn(tx), "handler", tenantOf(ctx)))
			})
			c.wantRightTenants(t, handle, c.hasSharedCommit)
		})
	}
}

func TestStatementsWithoutAContextRunAsTheTenantOfTheirStep(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	db := middleware.JoinDB(c.store.DB())
	t.Cleanup(func() { assert.NoError(t, db.Close()) })
	runStep := func(ctx context.Context, tenant string) error {
		step, err := db.BeginTx(withTenant(ctx, tenant), nil)
		if err != nil {
			return err
		}
		_, err = step.ExecContext(context.Background(), setUser)
		return cmp.Or(err, c.check(context.Background(), queryOn(step), "step", tenant), step.Commit())
	}
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		c.hasShared.CompareAndSwap(false, len(msgs) > 1)
		for i := range msgs {
			if err := runStep(ctx, c.tenants[1+i%2]); err != nil {
				return err
			}
		}
		return nil
	})
	runWaves(t, middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder()), batch, c.hasShared.Load)
	assert.Empty(t, c.wrong)
	testdb.Want(t, c.store.DB(), 0, "SELECT COUNT(*) FROM held_messages")
}

func TestStepsWithTheMessagesContextsLetASetOfTwoTenantsCommitTogether(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	c.wantRightTenants(t, inMode("Batch", func(msg *message.Message) error {
		ctx := msg.Context()
		return c.db.inTx(ctx, func(query queryFunc) error { return c.check(ctx, query, "step", tenantOf(ctx)) })
	}), c.hasSharedCommit)
}

func TestTransactionFromTheSetsContextLetsTwoTenantsCommitTogether(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	c.wantRightTenants(t, middleware.Batch(func(ctx context.Context, msgs []*message.Message) (err error) {
		tx := pgxstore.Tx(ctx)
		query := func(ctx context.Context, statement string) (result string, err error) {
			err = tx.QueryRow(ctx, statement).Scan(&result)
			return result, err
		}
		for _, msg := range msgs {
			err = cmp.Or(err, c.check(msg.Context(), query, "handler", tenantOf(msg.Context())))
		}
		return err
	}), c.hasSharedCommit)
}

func TestHandlersSettingAndRollbackLeaveItsGroupTogether(t *testing.T) {
	t.Parallel()
	c := &cell{site: newSite(t, technique{byHook, "app.tenant", "PrepareConn"}, joinPool)}
	c.wantRightTenants(t, func(msg *message.Message) error {
		ctx := msg.Context()
		tx := middleware.Tx(ctx)
		_, setErr := tx.ExecContext(context.Background(), setUser)
		_, beginErr := tx.ExecContext(ctx, "SAVEPOINT part")
		_, againErr := tx.ExecContext(ctx, setUser)
		_, rollbackErr := tx.ExecContext(ctx, "ROLLBACK TO SAVEPOINT part")
		return cmp.Or(setErr, beginErr, againErr, rollbackErr, c.check(ctx, queryOn(tx), "handler", tenantOf(ctx)))
	}, c.hasSharedCommit)
}

// wantRightTenants runs handle on messages of two tenants until isEnough returns true. It fails the test unless each
// message has succeeded, and each check has found its tenant.
func (c *cell) wantRightTenants(t *testing.T, handle message.NoPublishHandlerFunc, isEnough func() bool) {
	t.Helper()
	plugin := middleware.Deduplicate(c.store, app.Key, middleware.Groups(10), middleware.AnyOrder())
	sent := runWavesOn(t, plugin, func(router *message.Router, broker message.Subscriber) {
		router.AddMiddleware(c.rotateTenants(2))
		router.AddConsumerHandler("stock", "orders", broker, handle)
	}, isEnough)
	assert.Empty(t, c.wrong)
	testdb.Want(t, c.store.DB(), sent, "SELECT COUNT(*) FROM processed_messages")
	testdb.Want(t, c.store.DB(), 0, "SELECT COUNT(*) FROM held_messages")
}

// hasSharedCommit reports whether two messages have committed in one transaction.
func (c *cell) hasSharedCommit() bool {
	return testdb.Count(c, c.store.DB(), "SELECT COUNT(*) - COUNT(DISTINCT xmin::text) FROM processed_messages") > 0
}

// inMode returns handle, or for the mode "Batch" a set-based handler that calls it for each message.
func inMode(mode string, handle message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	if mode != "Batch" {
		return handle
	}
	return middleware.Batch(func(_ context.Context, msgs []*message.Message) (err error) {
		for _, msg := range msgs {
			err = cmp.Or(err, handle(msg))
		}
		return err
	})
}
