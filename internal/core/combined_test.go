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

// An insert that loses a race for its key has given its transaction an id, which the trigger imitates. The duplicate's
// transaction commits, because the server seems to have a standby.
func TestGuardLeavesNoWriteForADuplicateThatHasLostARace(t *testing.T) {
	t.Parallel()
	db := openPipelined(t, withSeemingStandby(t))
	store := core.StoreOf(open(t, db))
	exec(t, db, "CREATE TABLE guarded (note text, run serial)")
	combined := store.NewCombinedClaim(core.ClaimParts{Guard: "INSERT INTO guarded SELECT CAST(? AS text) FROM claimed"})
	process := func(note string) (isNew bool) {
		return must(store.Process(t.Context(), combined.Of(claimOf("a"), heldstore.Waiter{}, []any{note}), nothing))(t)
	}
	const guardRuns = "SELECT last_value FROM guarded_run_seq"
	require.True(t, process("original"))
	require.False(t, process("duplicate"))
	require.Equal(t, 1, count(t, db, guardRuns), "the guard has run for an ordinary duplicate")

	exec(t, db, `CREATE FUNCTION take_id() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_current_xact_id(); RETURN NEW; END';
		CREATE TRIGGER take_id BEFORE INSERT ON processed_messages FOR EACH ROW EXECUTE FUNCTION take_id()`)
	require.False(t, process("loser"))
	require.Equal(t, 2, count(t, db, guardRuns), "the guard has not run for the loser")
	notes := must(sqldb.Column[string](db.QueryContext(t.Context(), "SELECT note FROM guarded")))(t)
	require.Equal(t, []string{"original"}, notes)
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
