package legacy_test

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

func TestInstancesImportAtOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 20)
		var instances sync.WaitGroup
		for range 5 {
			db := database.Open(t)
			db.SetMaxOpenConns(1)
			instances.Go(func() {
				store, err := deduplicator.Open(t.Context(), db)
				if assert.NoError(t, err) {
					assert.NotRegexp(t, "format 1|primary key|created empty", strings.Join(store.Warnings(), "\n"))
				}
			})
		}
		instances.Wait()
		wantServiceContinues(t, old)
	})
}

// applySchema creates the missing tables and records step 1, as 6722ff1 did before it looked at the old ones.
func applySchema(t *testing.T, database *testdb.Database) {
	t.Helper()
	dialect := database.Driver.Dialect
	require.NoError(t, sqldb.Apply(t.Context(), database.Open(t), dialect, testdb.Must(deduplicator.Schema(deduplicator.Dialect(dialect)))(t)))
}

func TestImportAfterARefusedUpgrade(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 3)
		applySchema(t, database)
		testdb.Exec(t, old.ledgerDB, "ALTER TABLE external_effects DROP COLUMN epoch") // an attempt to fix it by hand
		wantServiceContinues(t, old)
	})
}

func TestObstaclesAreNamedBeforeAnythingChanges(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 3)
		obstacles := map[string]string{
			"entity_versions SET version = 4611686018427387905":    "entity_versions: rows with a version above 2^62: 3",
			"entity_sequences SET epoch = 1 WHERE entity = 'paid'": `entity_sequences: rows with a sequence epoch: 1, such as "paid"`,
			"parked_messages SET epoch = 2":                        "parked_messages: rows with a sequence epoch: 5",
			"produced_messages SET metadata = 'x'":                 "produced_messages: rows with damaged metadata: 3",
		}
		if database.Driver.Dialect != sqldb.SQLite {
			obstacles["external_effects SET epoch = 1"] = "a ledger epoch: 5"
			obstacles["external_effects SET result = 'gob'"] = "a result that is not JSON: 4"
			obstacles["outbox_messages SET payload = '{}'"] = "a damaged envelope: 12"
		}
		for update := range obstacles {
			testdb.Exec(t, old.db, "UPDATE "+update)
		}
		var writes []string
		_, err := deduplicator.Open(t.Context(), testdb.Hook(t, old.db, onWrite(func(query string) { writes = append(writes, query) })))
		require.ErrorIs(t, err, deduplicator.ErrSchema)
		for _, want := range obstacles {
			assert.ErrorContains(t, err, want)
		}
		require.Empty(t, writes)
	})
}

func TestStoreBesideLeftoverTablesStillOpens(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 3)
		store := teststore.Open(t, old.db, deduplicator.Prefix("new_"))
		require.Contains(t, strings.Join(store.Warnings(), "\n"), "remove deduplicator.Prefix")

		for _, refused := range []string{"entity_versions", "entity_sequences", "producer_streams"} {
			testdb.Exec(t, old.db, "DROP TABLE "+refused)
		}
		applySchema(t, database)
		if database.Driver.Dialect == sqldb.PostgreSQL {
			role := database.Name + "_writer"
			testdb.Exec(t, old.db, "CREATE ROLE "+role+"; GRANT USAGE ON SCHEMA "+database.Name+" TO "+role+
				"; GRANT ALL ON ALL TABLES IN SCHEMA "+database.Name+" TO "+role+"; REVOKE ALL ON produced_messages FROM "+role)
			defer testdb.Exec(t, old.db, "DROP OWNED BY "+role+"; DROP ROLE "+role)
			store = testdb.Must(deduplicator.Open(t.Context(), database.With(t, "role", role).Open(t)))(t)
			require.Contains(t, strings.Join(store.Warnings(), "\n"), "table produced_messages of format 1 (release 1) is not imported")
		}
		store = testdb.Must(deduplicator.Open(t.Context(), old.db))(t)
		require.Contains(t, strings.Join(store.Warnings(), "\n"), "table parked_messages of format 1 (release 1) is not imported")
		testdb.Want(t, old.db, 5, "SELECT COUNT(*) FROM parked_messages")
		testdb.Want(t, old.db, old.bills+old.mails, "SELECT COUNT(*) FROM output_messages")
	})
}

func TestOutboxOfTheApplicationIsLeftAlone(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	old := writeOldData(t, database, 0)
	testdb.Exec(t, old.db, "DROP TABLE outbox_messages_lock") // What remains is a plain table of watermill-sql.
	testdb.Must(deduplicator.Open(t.Context(), old.db))(t)
	testdb.Want(t, old.db, old.mails, "SELECT COUNT(*) FROM outbox_messages")
}

func TestRetentionKeepsThePaymentOfAnImportedMessage(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 0)
		testdb.Exec(t, old.db, "UPDATE external_effects SET first_tried_at = '2020-01-01'")
		store := teststore.Open(t, old.db, deduplicator.Retention(time.Hour))
		for _, want := range []int{1, 0} {
			testdb.Must(store.Clean(t.Context(), "stock"))(t)
			testdb.Want(t, old.db, want, "SELECT COUNT(*) FROM external_effects WHERE message_key = 'paid-2'")
			testdb.Exec(t, old.db, "DELETE FROM held_messages")
		}
	})
}
