package heldstore_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// A lane is repaired in one transaction. A statement takes 32,766 parameters on SQLite, and 65,535 elsewhere.
func TestRepairTakesALaneWithMoreMessagesThanAStatementHasParameters(t *testing.T) {
	t.Parallel()
	drivers, size := []testdb.Driver{testdb.SQLite}, 33_000
	position, dropped := "0", 0
	if need.Long() {
		// Numbered messages cost a statement each. Their sequence has not reached them, so they count as dropped.
		drivers, size = testdb.Servers, 66_000
		position, dropped = "i + 1", size
	}
	testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
		ctx, pool := t.Context(), database.Open(t)
		db := core.StoreOf(testdb.Must(deduplicator.Open(ctx, pool))(t)).Database()
		testdb.Exec(t, pool, "INSERT INTO held_messages (consumer_name, message_key, entity, position, reason, error, attempts,"+
			" held_at, topic, uuid, metadata, payload, cause)"+
			" SELECT 'stock', i, 'a', "+position+", 'behind', '', 0, '2020-01-01 00:00:00', '', '', '', '', ''"+
			" FROM "+testdb.Numbers(size))
		rows, err := pool.QueryContext(ctx, "SELECT "+heldstore.IdentityColumns(db.Dialect)+" FROM held_messages ORDER BY position, id")
		lane := testdb.Must(sqldb.Collect(rows, err, heldstore.ScanIdentity))(t)

		changed, err := new(audit.Entry).Change(ctx, db, func(tx audit.Tx) (int, error) {
			skip := heldstore.Repair{Action: heldstore.Skip, Describe: func([]int64) string { return "all" }}
			repaired, err := skip.Apply(ctx, tx, lane)
			return len(repaired.Changed), err
		})
		require.NoError(t, err)
		require.Equal(t, size, changed)
		testdb.Want(t, pool, 0, "SELECT COUNT(*) FROM held_messages")
		testdb.Want(t, pool, dropped, "SELECT COUNT(*) FROM skipped_messages s JOIN actions a ON a.id = s.action WHERE a.action = 'drop'")
	})
}
