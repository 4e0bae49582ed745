package core_test

import (
	"context"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func onBothConnectors(t *testing.T, test func(t *testing.T, db *sql.DB, store *core.Store)) {
	t.Helper()
	for _, connector := range []string{"pgx", "pgxstore"} {
		t.Run(connector, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			db := database.Open(t)
			if connector == "pgxstore" {
				db = openPipelined(t, database)
			}
			test(t, db, core.StoreOf(open(t, db)))
		})
	}
}

func TestCombinedClaimRunsItsGuardOnlyForANewMessageWithEmptyLanes(t *testing.T) {
	t.Parallel()
	onBothConnectors(t, func(t *testing.T, db *sql.DB, store *core.Store) {
		exec(t, db, "CREATE TABLE guarded (note text)")
		held := heldstore.Message{Entity: "blocked", Reason: heldstore.Failed, Message: message.NewMessage("first", nil)}
		noError(t, store.HoldMessage(t.Context(), core.Claim{Handler: "stock", Key: "first"}, held, 0))

		combined := store.NewCombinedClaim(core.ClaimParts{
			Guard: "INSERT INTO guarded SELECT CAST(? AS text) FROM claimed", HoldCheck: true, LanesBlock: true,
		})
		process := func(key, entity string) (isNew, isBlocked bool) {
			claim := combined.Of(core.Claim{Handler: "stock", Key: key}, heldstore.Waiter{Entity: entity}, []any{key})
			isNew, err := store.Process(t.Context(), claim, func(_ context.Context, tx *core.Tx) error {
				lanes, checked := core.CheckedLanes(tx)
				require.True(t, checked)
				require.Equal(t, !lanes.Entity, tx.Admitted())
				isBlocked = lanes.Entity
				return nil
			})
			require.NoError(t, err)
			return isNew, isBlocked
		}
		for _, step := range []struct {
			key, entity      string
			isNew, isBlocked bool
		}{
			{"a", "free", true, false},
			{"a", "free", false, false},
			{"b", "blocked", true, true},
		} {
			isNew, isBlocked := process(step.key, step.entity)
			require.Equal(t, []bool{step.isNew, step.isBlocked}, []bool{isNew, isBlocked}, "%+v", step)
		}
		notes := must(sqldb.Column[string](db.QueryContext(t.Context(), "SELECT note FROM guarded")))(t)
		require.Equal(t, []string{"a"}, notes)
	})
}

func TestLastStatementsCommitOrFailWithTheClaim(t *testing.T) {
	t.Parallel()
	onBothConnectors(t, func(t *testing.T, db *sql.DB, store *core.Store) {
		exec(t, db, "CREATE TABLE effects (quantity integer CHECK (quantity > 0))")
		process := func(quantity int) (bool, error) {
			return store.Process(t.Context(), core.Claim{Handler: "stock", Key: "a"}, func(ctx context.Context, tx *core.Tx) error {
				last := &sqldb.Step{Text: "INSERT INTO effects VALUES ($1)", Args: []any{quantity}}
				if !core.CanEndWith(tx) {
					return sqldb.Run(ctx, tx.Tx, last)
				}
				core.EndWith(tx, []*sqldb.Step{last})
				return nil
			})
		}
		_, err := process(0)
		require.True(t, sqldb.DataError(err), "%v", err)
		require.Zero(t, count(t, db, "SELECT COUNT(*) FROM processed_messages"))

		require.True(t, must(process(1))(t))
		require.Equal(t, 1, count(t, db, "SELECT COUNT(*) FROM effects, processed_messages"))
	})
}
