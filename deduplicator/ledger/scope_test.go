package ledger_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// keyOfCharge returns the idempotency key that a ledger gives the effect "charge" of message 1001.
func (k *kit) keyOfCharge(l *ledger.Ledger) string {
	return must(ledger.Do(k.of("1001"), l, ledger.AskOperator("charge"), nil, func(_ context.Context, key string) (string, error) {
		return key, nil
	}))(k)
}

func TestTenantsWithAStoreEachGetDifferentKeys(t *testing.T) {
	t.Parallel()
	keys := map[string]string{}
	for _, scope := range []string{"", "north", "south"} {
		k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
		keys[scope] = k.keyOfCharge(must(ledger.New(t.Context(), k.store, k.db, scope))(t))
		assert.Equal(t, scope == "", keys[scope] == ledger.KeyFor(k.of("1001"), "charge"), "scope %q has the key of KeyFor", scope)
	}
	assert.NotEqual(t, keys["north"], keys["south"])
}

func TestScopeCannotChange(t *testing.T) {
	t.Parallel()
	each(t, func(t *testing.T, k *kit) {
		key := k.keyOfCharge(must(ledger.New(t.Context(), k.store, k.db, "nörd"))(t))
		for _, scope := range []string{"", "south"} {
			_, err := ledger.New(t.Context(), k.store, k.db, scope)
			require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
		}
		assert.Equal(t, key, k.keyOfCharge(must(ledger.New(t.Context(), k.store, k.db, "nörd"))(t)))
	})
}

func TestCallsWithoutARecordedScopeHaveTheEmptyOne(t *testing.T) {
	t.Parallel()
	k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
	key := k.keyOfCharge(k.ledger) // The kit's ledger records no scope.
	_, err := ledger.New(t.Context(), k.store, k.db, "north")
	require.ErrorContains(t, err, `have the scope "": pass that one`)
	assert.Equal(t, key, k.keyOfCharge(must(ledger.New(t.Context(), k.store, k.db, ""))(t)))
}
