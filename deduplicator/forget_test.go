package deduplicator_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestForgetEntityIsRefusedUntilABatchHasCommitted(t *testing.T) {
	t.Parallel()
	store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t)
	contexts := make(chan context.Context, 1)
	_, err := store.Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, tx *core.Tx) error {
		ofBatch := tx.Context(ctx, nil) // The context of a Batch handler has no claim.
		contexts <- context.WithoutCancel(ofBatch)
		require.ErrorIs(t, deduplicator.ForgetEntity(ofBatch, store, "stock", "order"), deduplicator.ErrInvalidOption)
		return nil
	})
	require.NoError(t, err)
	require.NoError(t, deduplicator.ForgetEntity(<-contexts, store, "stock", "order"))
}
