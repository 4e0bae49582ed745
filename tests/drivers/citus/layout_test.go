package citus_test

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestWorkerIsRefused(t *testing.T) {
	newTenant(t, testdb.PGX)
	db := testdb.Must(sql.Open("pgx", testdb.Server(t, workerVariable)))(t)
	defer func() { _ = db.Close() }()
	_, err := deduplicator.Open(t.Context(), db, deduplicator.Prefix("refused_"))
	require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
	require.ErrorContains(t, err, "connect to the coordinator")
	testdb.Want(t, db, 0, "SELECT COUNT(*) FROM pg_tables WHERE tablename LIKE 'refused%'")
}

func TestStoreTablesInShardsAreRefused(t *testing.T) {
	s := newPlainSchema(t)
	testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	testdb.Exec(t, s.db, "SELECT create_distributed_table('processed_messages', 'message_key', shard_count => 2)")
	_, err := deduplicator.Open(t.Context(), s.db)
	require.ErrorIs(t, err, deduplicator.ErrSchema)
	require.ErrorContains(t, err, "distributes table processed_messages by a column")
	require.ErrorContains(t, err, "undistribute_table")
}

func TestStoreThatCannotCommitWithTheWorkersTablesIsWarnedOf(t *testing.T) {
	for name, change := range map[string]string{
		"plain tables":    "SELECT 1",
		"a local table":   "SELECT citus_add_local_table_to_metadata('processed_messages')",
		"reference table": "SELECT create_reference_table('processed_messages')",
	} {
		t.Run(name, func(t *testing.T) {
			s := newPlainSchema(t)
			testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
			testdb.Exec(t, s.db, "CREATE TABLE orders (id int); SELECT create_distributed_table('orders', 'id', shard_count => 2)")
			testdb.Exec(t, s.db, change)
			warnings := testdb.Must(deduplicator.Open(t.Context(), s.db))(t).Warnings()
			require.Len(t, warnings, 1)
			require.Contains(t, warnings[0], "citus_schema_distribute")
		})
	}
}

func TestDistributingTheSchemaOfAnOpenStoreKeepsItsKeys(t *testing.T) {
	s := newPlainSchema(t)
	store := testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	claims := []core.Claim{{Handler: "stock", Key: "1"}, {Handler: "stock", Key: "2"}}
	require.True(t, testdb.Must(core.StoreOf(store).Process(t.Context(), claims[0], nothing))(t))

	testdb.Exec(t, s.db, "SELECT citus_schema_distribute($1::text::regnamespace)", s.Name)
	require.False(t, testdb.Must(core.StoreOf(store).Process(t.Context(), claims[0], nothing))(t))
	err := core.StoreOf(store).ProcessGroup(t.Context(), claims, func(*core.Tx) (int, error) { return len(claims), nil })
	require.ErrorIs(t, err, core.ErrRecorded)
	require.Empty(t, testdb.Must(deduplicator.Open(t.Context(), s.db))(t).Warnings())
}
