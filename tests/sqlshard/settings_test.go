package sqlshard_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// The broker can have a database of its own, which deduplicator.Open never checks.
func TestSettingsThatVoidTransactionsAreRefused(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	refused := func(database *testdb.Database, cause string) {
		t.Helper()
		db := database.Open(t)
		_, err := sqlshard.NewPublisher(sqlshard.Config{DB: db}, nil)
		require.NoError(t, db.Close()) // An open transaction would block ALTER TABLE.
		require.ErrorIs(t, err, ordering.ErrInvalidOption, cause)
		require.ErrorContains(t, err, cause)
	}
	db := database.Open(t)
	_, err := sqlshard.NewPublisher(sqlshard.Config{DB: db}, nil)
	require.NoError(t, err)

	refused(database.With(t, "autocommit", "0"), "autocommit")
	refused(database.With(t, "completion_type", "'CHAIN'"), "completion_type")
	testdb.Exec(t, db, "ALTER TABLE sqlshard_groups ENGINE = MyISAM")
	refused(database, "sqlshard_groups")
}
