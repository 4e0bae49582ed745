package pgxstore_test

import (
	"context"
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var errStep = errors.New("the step has failed")

// inSavepoint is how a repository joins the handler's transaction.
func inSavepoint(ctx context.Context, work func(pgx.Tx) error) error {
	joined, err := pgxstore.JoinTx(ctx, pgx.ReadCommitted)
	if err != nil {
		return err
	}
	return pgx.BeginFunc(ctx, joined, work)
}

func addProduct(ctx context.Context, tx pgx.Tx, name string) error {
	_, err := tx.Exec(ctx, "INSERT INTO stock VALUES ($1, 1)", name)
	return err
}

func TestFailedStepIsUndoneAndItsHandlerCarriesOn(t *testing.T) {
	t.Parallel()
	store, _ := open(t, 2)
	// Each function runs within the step's savepoint, after its first write.
	for name, rest := range map[string]func(ctx context.Context, tx pgx.Tx, expire func()) error{
		"its context ends between two statements": func(ctx context.Context, tx pgx.Tx, expire func()) error {
			expire()
			return addProduct(ctx, tx, "second half")
		},
		"its context ends before its commit": func(_ context.Context, _ pgx.Tx, expire func()) error {
			expire()
			return nil
		},
		"it ignores an error": func(ctx context.Context, tx pgx.Tx, _ func()) error {
			_, _ = tx.Exec(ctx, "SELECT 1 / 0")
			return nil
		},
		"an inner step fails": func(ctx context.Context, _ pgx.Tx, _ func()) error {
			return inSavepoint(ctx, func(pgx.Tx) error { return errStep })
		},
		"an inner step ignores an error": func(ctx context.Context, _ pgx.Tx, _ func()) error {
			return inSavepoint(ctx, func(tx pgx.Tx) error {
				_, _ = tx.Exec(ctx, "SELECT 1 / 0")
				return nil
			})
		},
		"an inner savepoint is left open": func(ctx context.Context, _ pgx.Tx, _ func()) error {
			_, err := pgxstore.Tx(ctx).Begin(ctx)
			return errors.Join(err, errStep)
		},
	} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: name}, func(ctx context.Context, _ *core.Tx) error {
			stepCtx, expire := context.WithCancel(ctx)
			defer expire()
			require.Error(t, inSavepoint(stepCtx, func(tx pgx.Tx) error {
				noError(t, addProduct(stepCtx, tx, "half of "+name))
				return rest(stepCtx, tx, expire)
			}), name)
			return addProduct(ctx, pgxstore.Tx(ctx), name)
		})
		halves := testdb.Count(t, store.DB(), "SELECT COUNT(*) FROM stock WHERE product = $1", "half of "+name)
		if err != nil || halves > 0 {
			t.Errorf("%s: %d writes of the step are committed; error %v", name, halves, err)
		}
	}
}

func TestStepThatCannotBeUndoneFailsItsMessage(t *testing.T) {
	t.Parallel()
	store, _ := open(t, 2)
	_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, _ *core.Tx) error {
		var open pgx.Rows
		_ = inSavepoint(ctx, func(tx pgx.Tx) error {
			noError(t, addProduct(ctx, tx, "half"))
			open = must(tx.Conn().Query(ctx, "SELECT 1"))(t) // The connection is busy, so the rollback cannot be sent.
			return errStep
		})
		open.Close()
		return nil
	})
	require.Error(t, err)
	testdb.Want(t, store.DB(), 0, "SELECT COUNT(*) FROM stock")
}

func TestWithTxOfTheHandlersTransactionKeepsWhatItsContextHas(t *testing.T) {
	t.Parallel()
	store, _ := open(t, 2)
	var scope txscope.Scope
	var called []string
	register := func(ctx context.Context, tx pgx.Tx, name string) context.Context {
		ctx = pgxstore.WithTx(ctx, tx)
		middleware.AfterCommit(ctx, func() { called = append(called, name) })
		_, err := middleware.JoinTx(ctx, 0)
		require.NoError(t, err, name)
		return ctx
	}
	must(core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, _ *core.Tx) error {
		ctx = scope.Context(ctx)
		register(ctx, pgxstore.Tx(ctx), "handler")
		_ = inSavepoint(ctx, func(outer pgx.Tx) error {
			ctx := register(ctx, outer, "undone")
			noError(t, inSavepoint(ctx, func(inner pgx.Tx) error { register(ctx, inner, "undone with it"); return nil }))
			return errStep
		})
		point := must(pgxstore.Tx(ctx).Begin(ctx))(t)
		inPoint := register(ctx, point, "released")
		require.Same(t, point, pgxstore.Tx(inPoint))
		noError(t, middleware.Commit(inPoint))
		middleware.AfterCommit(inPoint, func() { called = append(called, "after the release") })
		return nil
	}))(t)
	require.Empty(t, called, "a function has run before the commit")
	scope.RunHooks(func(hook func()) { hook() })
	require.Equal(t, []string{"handler", "released", "after the release"}, called)
}

func TestWithTxOfTheCallersTransactionTwiceKeepsItsFunctions(t *testing.T) {
	t.Parallel()
	_, pool := open(t, 2)
	ctx, called := pgxstore.WithTx(t.Context(), must(pool.Begin(t.Context()))(t)), false
	middleware.AfterCommit(pgxstore.WithTx(ctx, pgxstore.Tx(ctx)), func() { called = true })
	noError(t, middleware.Commit(ctx))
	require.True(t, called)
}
