package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type (
	tenantKey struct{}
	spanKey   struct{}
)

func as(ctx context.Context, tenant string) context.Context {
	return context.WithValue(ctx, tenantKey{}, tenant)
}

// spanReader is a tracer that reads the context's span, and its tenant for the log.
type spanReader struct{}

func (spanReader) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	_, _ = ctx.Value(spanKey{}), ctx.Value(tenantKey{})
	return ctx
}

func (spanReader) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

type hookFunc func(ctx context.Context, conn *pgx.Conn) error

func setTenant(ctx context.Context, conn *pgx.Conn) error {
	tenant, _ := ctx.Value(tenantKey{}).(string)
	_, err := conn.Exec(ctx, "SELECT set_config('app.tenant', $1, false)", tenant)
	return err
}

// hooked is a store on a traced pool of one connection, which has a hook.
type hooked struct {
	*testing.T
	store    *deduplicator.Store
	pool     *pgxpool.Pool
	db       handle // JoinPool
	hookRuns atomic.Int64
	events   int
}

func newHooked(t *testing.T, hook hookFunc) *hooked {
	t.Helper()
	h := &hooked{T: t}
	config := must(pgxpool.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t)
	config.MaxConns, config.ConnConfig.Tracer = 1, spanReader{}
	config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) {
		h.hookRuns.Add(1)
		return true, hook(ctx, conn)
	}
	h.pool = must(pgxpool.NewWithConfig(t.Context(), config))(t)
	t.Cleanup(h.pool.Close)
	h.store = must(pgxstore.Open(t.Context(), h.pool))(t)
	t.Cleanup(func() { _ = middleware.JoinDB(h.store.DB()).Close() })
	joined := pgxstore.JoinPool(h.pool)
	h.db = pgxHandle{pgxSession{joined}, joined}
	return h
}

// attempt runs do as the handler of a new message, whose context is ctx.
func (h *hooked) attempt(ctx context.Context, do work) error {
	h.events++
	claim := core.Claim{Handler: "stock", Key: fmt.Sprint(h.events)}
	_, err := core.StoreOf(h.store).Process(ctx, claim, func(ctx context.Context, _ *core.Tx) error { return do(ctx) })
	return err
}

func (h *hooked) wantTenant(ctx context.Context, want string, on session) {
	h.Helper()
	var got string
	assert.NoError(h, on.scan(ctx, &got, "SELECT current_setting('app.tenant')"))
	assert.Equal(h, want, got)
}

func TestStatementRunsAsTheTenantThatItsHandlerGivesIt(t *testing.T) {
	t.Parallel()
	h := newHooked(t, setTenant)
	joinedDB := middleware.JoinDB(h.store.DB())
	for _, db := range []handle{h.db, sqlHandle{sqlSession{joinedDB}, joinedDB}} {
		for _, ofMessage := range []string{"", "west"} {
			noError(t, h.attempt(as(t.Context(), ofMessage), func(ctx context.Context) error {
				north, south := as(ctx, "north"), as(ctx, "south")
				h.wantTenant(north, "north", db)
				tx := must(db.begin(south, sql.TxOptions{}))(t)
				h.wantTenant(context.Background(), "south", tx)
				h.wantTenant(north, "north", tx)
				noError(t, tx.rollback(south))
				h.wantTenant(north, "north", db) // The rollback has undone the hook's setting.
				h.wantTenant(south, "south", pgxSession{pgxstore.Tx(south)})
				h.wantTenant(ctx, ofMessage, sqlSession{middleware.Tx(ctx)})
				return nil
			}))
		}
	}
}

func TestHookRunsOnceIfTheHandlerChangesNothingThatItReads(t *testing.T) {
	t.Parallel()
	needsIdleSession := func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "DISCARD SEQUENCES; RESET ALL")
		return err
	}
	for _, hook := range []hookFunc{setTenant, needsIdleSession} {
		h := newHooked(t, hook)
		before := h.hookRuns.Load()
		noError(t, h.attempt(as(t.Context(), "west"), func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(context.WithValue(as(ctx, "west"), spanKey{}, new(int)), time.Minute)
			defer cancel()
			_, errWithoutContext := middleware.Tx(ctx).Exec("SELECT 1")
			return errors.Join(errWithoutContext, h.db.exec(ctx, "SELECT 1"))
		}))
		assert.EqualValues(t, 1, h.hookRuns.Load()-before)
	}
}

func TestHookDoesNotReplaceATenantThatTheTransactionHasSet(t *testing.T) {
	t.Parallel()
	h := newHooked(t, setTenant)
	for _, set := range []string{
		"SELECT set_config('app.tenant', 'east', true)",
		"SELECT set_config ('app.' || 'tenant', 'east', true)",
		"SELECT set_config(name, 'east', true) FROM (VALUES ('app.tenant')) AS settings (name)",
		"SET LOCAL app.tenant = 'east'",
		`SET LOCAL "app.tenant" = 'east'`,
	} {
		noError(t, h.attempt(t.Context(), func(ctx context.Context) error {
			noError(t, h.db.exec(ctx, set))
			h.wantTenant(as(ctx, "north"), "east", h.db)
			return nil
		}))
	}
	noError(t, h.attempt(t.Context(), func(ctx context.Context) error {
		var batch pgx.Batch
		batch.Queue("SELECT 1")
		batch.Queue("SET LOCAL app.tenant = 'east'")
		noError(t, pgxstore.Tx(ctx).SendBatch(ctx, &batch).Close())
		h.wantTenant(as(ctx, "north"), "east", h.db)
		return nil
	}))
	noError(t, h.attempt(t.Context(), func(ctx context.Context) error {
		noError(t, h.db.exec(ctx, "SELECT set_config( 'statement_timeout', '1min', true); SET LOCAL work_mem = '8MB'"))
		h.wantTenant(as(ctx, "north"), "north", h.db)
		return nil
	}))
}

func TestMessageWaitsIfTheHookCannotSetItsHandlersTenant(t *testing.T) {
	t.Parallel()
	h := newHooked(t, func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, "DISCARD ALL")
		return errors.Join(err, conn.DeallocateAll(ctx), setTenant(ctx, conn))
	})
	selects := func(ctx context.Context) error { return h.db.exec(as(ctx, "north"), "SELECT 1") }
	err := h.attempt(t.Context(), selects)
	require.ErrorIs(t, err, deduplicator.ErrUnavailable)
	require.ErrorContains(t, err, "in a middleware before the deduplication")
	noError(t, h.attempt(as(t.Context(), "north"), selects))
}

func TestRollbackDoesNotMisleadAHookThatRemembersItsTenant(t *testing.T) {
	t.Parallel()
	h := newHooked(t, func(ctx context.Context, conn *pgx.Conn) error {
		tenant, _ := ctx.Value(tenantKey{}).(string)
		if conn.PgConn().CustomData()["tenant"] == tenant {
			return nil
		}
		conn.PgConn().CustomData()["tenant"] = tenant
		return setTenant(ctx, conn)
	})
	require.ErrorIs(t, h.attempt(as(t.Context(), "west"), func(ctx context.Context) error {
		h.wantTenant(as(ctx, "north"), "north", h.db)
		return errStep
	}), errStep)
	h.wantTenant(as(t.Context(), "north"), "north", h.db)
}

// For a caller that has waited, database/sql connects without the caller's context.
func TestCallerThatWaitsAtALimitAboveThePoolGetsItsTenant(t *testing.T) {
	t.Parallel()
	h := newHooked(t, setTenant)
	db := h.store.DB()
	db.SetMaxOpenConns(1)
	north := as(t.Context(), "north")
	for _, call := range []func(){
		func() { h.wantTenant(north, "north", sqlSession{db}) },
		func() { h.wantTenant(north, "north", sqlSession{middleware.JoinDB(db)}) },
		func() {
			assert.NoError(t, h.attempt(north, func(ctx context.Context) error {
				h.wantTenant(context.Background(), "north", sqlSession{middleware.Tx(ctx)})
				return nil
			}))
		},
	} {
		occupied, waits := must(db.Conn(as(t.Context(), "west")))(t), db.Stats().WaitCount
		noError(t, together(2, func(i int) error {
			if i == 0 {
				call()
				return nil
			}
			assert.Eventually(t, func() bool { return db.Stats().WaitCount > waits }, time.Minute, time.Millisecond)
			return occupied.Close()
		}))
	}
}
