package ledger_test

import (
	"context"
	"crypto/sha256"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestStoredCallWithInvalidUTF8InItsArgumentsIsRecognized(t *testing.T) {
	t.Parallel()
	for name, stored := range map[string]string{"Go 1.26": `["M\ufffdller"]`, "Go 1.27": "[\"M\ufffdller\"]"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
			calls := 0
			charge := func(customer string) error {
				_, err := ledger.Do(k.of("order"), k.ledger, retried, []string{customer}, func(context.Context, string) (int, error) {
					calls++
					return calls, nil
				})
				return err
			}
			require.NoError(t, charge("M\xfcller"))
			testdb.Exec(t, k.db, fmt.Sprintf("UPDATE external_effects SET arguments = x'%x'", sha256.Sum256([]byte(stored))))

			require.NoError(t, charge("M\xfcller"))
			require.ErrorContains(t, charge("M\xf6hler"), "other arguments")
			require.Equal(t, 1, calls)
		})
	}
}
