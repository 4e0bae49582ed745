package changes_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestCopyKeepsAgesAndFingerprintsAndNeverLowersAVersion(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Servers, func(t *testing.T, database *testdb.Database) {
		checkCopy(t, database, deduplicator.MinimalTables())
	})
	t.Run("partitions", func(t *testing.T) {
		database := testdb.Create(t, testdb.PGX)
		if testdb.Count(t, database.Open(t), "SELECT current_setting('server_version_num')::int") < 150000 {
			t.Skip("Partitions needs PostgreSQL 15")
		}
		checkCopy(t, database, deduplicator.Partitions(), deduplicator.Retention(24*time.Hour))
	})
}

func checkCopy(t *testing.T, database *testdb.Database, options ...deduplicator.Option) {
	db := database.Open(t)
	testdb.Must(deduplicator.Open(t.Context(), db, options...))(t)
	runScript(t, db, `
			INSERT INTO processed_messages (consumer_name, message_key, processed_at, fingerprint) VALUES
				('old', 'a', '2020-01-01', 'x'), ('old', 'A', '2020-01-01', 'x'), ('other', 'b', '2020-01-01', 'x');
			INSERT INTO entity_versions (consumer_name, entity, version) VALUES
				('old', 'a', 1), ('new', 'a', 2), ('old', 'b', 4), ('new', 'b', 3), ('old', 'c', 5), ('other', 'c', 6);`)
	for range 2 {
		runScript(t, db, copyScript(t, database.Driver.Dialect, "old", "new"))
		require.ElementsMatch(t, []string{"a", "A"}, column(t, db, `SELECT message_key FROM processed_messages
				WHERE consumer_name = 'new' AND processed_at < '2021-01-01' AND fingerprint = 'x'`))
		require.Equal(t, []string{"2", "4", "5"},
			column(t, db, "SELECT version FROM entity_versions WHERE consumer_name = 'new' ORDER BY entity"))
	}
}
