package sqlshard_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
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

func TestSettingsThatLoseMessagesInACrashAreReported(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	warnings := func(database *testdb.Database) (ofPublisher, ofSubscriber string) {
		t.Helper()
		config, logger := sqlshard.Config{DB: database.Open(t), Group: "group", Shards: 1}, logs.NewRecorder()
		brokers.Open(sqlshard.NewPublisher(config, logger))(t)
		for _, line := range logger.Errors() {
			ofPublisher += line.Err.Error()
		}
		r := brokers.ReadAhead(t, brokers.Open(sqlshard.NewSubscriber(config, nil))(t), topic, brokers.DefaultWindow)
		defer r.Stop()
		return ofPublisher, r.Warnings()
	}
	ofPublisher, ofSubscriber := warnings(database)
	require.NotContains(t, ofPublisher+ofSubscriber, "synchronous_commit")
	require.NotContains(t, ofPublisher+ofSubscriber, "unlogged")

	testdb.Exec(t, database.Open(t), "ALTER TABLE sqlshard_messages SET UNLOGGED")
	ofPublisher, ofSubscriber = warnings(database.With(t, "synchronous_commit", "off"))
	for _, cause := range []string{"synchronous_commit is off", "ALTER TABLE sqlshard_messages SET LOGGED"} {
		require.Contains(t, ofPublisher, cause)
		require.Contains(t, ofSubscriber, cause)
	}
}
