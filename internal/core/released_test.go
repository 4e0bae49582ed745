package core_test

import (
	"context"
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestGuardedClaimBehavesAsReleased(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("Citus has no such statement")
	}
	onBothConnectors(t, func(t *testing.T, db *sql.DB, store core.Engine) {
		exec(t, db, "CREATE TABLE seats (n int PRIMARY KEY CHECK (n > 0))")
		guarded := store.Guarded("INSERT INTO seats SELECT CAST(? AS int) FROM claimed ON CONFLICT DO NOTHING")
		for _, step := range []struct {
			key             string
			seat            int
			isNew, admitted bool
		}{
			{"a", 1, true, true},
			{"a", 2, false, false},
			{"taken", 1, true, false},
			{"invalid", 0, true, false},
		} {
			claim, admitted := claimOf(step.key), false
			claim.Guarded, claim.GuardArgs = guarded, []any{step.seat}
			isNew := must(store.Process(t.Context(), claim, func(_ context.Context, tx *core.Tx) error {
				admitted = tx.Admitted()
				return nil
			}))(t)
			require.Equal(t, []bool{step.isNew, step.admitted}, []bool{isNew, admitted}, "%+v", step)
		}
		testdb.Want(t, db, 1, "SELECT SUM(n) FROM seats")
	})
}
