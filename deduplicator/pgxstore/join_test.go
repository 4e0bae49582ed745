package pgxstore_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestJoinTxRequiresALevel(t *testing.T) {
	t.Parallel()
	store, pool := open(t, 4)
	_, err := store.Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, _ *core.Tx) error {
		must(pgxstore.JoinTx(ctx, pgx.ReadCommitted))(t)
		_, err := pgxstore.JoinTx(ctx, pgx.RepeatableRead)
		require.ErrorIs(t, err, middleware.ErrIsolation)
		_, err = pgxstore.JoinTx(ctx, "repeatable")
		require.ErrorIs(t, err, deduplicator.ErrInvalidOption)

		// The caller's own transaction hides that of the handler, and so does its level.
		own := must(pool.BeginTx(ctx, pgx.TxOptions{IsoLevel: pgx.RepeatableRead}))(t)
		defer func() { noError(t, own.Rollback(ctx)) }()
		require.Same(t, own, must(pgxstore.JoinTx(pgxstore.WithTx(ctx, own), pgx.RepeatableRead))(t))
		_, err = pgxstore.JoinTx(pgxstore.WithTx(ctx, own), pgx.Serializable)
		require.ErrorIs(t, err, middleware.ErrIsolation)
		return nil
	})
	require.NoError(t, err)
}

func ExampleJoinTx() {
	_, err := pgxstore.JoinTx(context.Background(), pgx.RepeatableRead)
	if errors.Is(err, middleware.ErrNoTx) {
		fmt.Println("outside a handler, the repository begins its own transaction")
	}
	// Output: outside a handler, the repository begins its own transaction
}
