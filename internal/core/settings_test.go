package core_test

import (
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func warned(t *testing.T, store *core.Store, want string) {
	t.Helper()
	if got := store.Warnings(); !strings.Contains(strings.Join(got, "\n"), want) {
		t.Errorf("warnings %q, want one with %q", got, want)
	}
}

func TestHarmfulSettingsAreRefused(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	settings := map[string]string{"completion_type": "CHAIN"}
	if testdb.IsMariaDB(database.Driver) {
		settings["sql_mode"] = "EMPTY_STRING_IS_NULL"
		settings["sql_safe_updates"] = "ON"
	} else {
		warned(t, open(t, database.With(t, "sql_safe_updates", "1").Open(t)), "sql_safe_updates")
	}
	if count(t, database.Open(t), "SELECT @@log_bin") == 1 {
		settings["binlog_format"] = "STATEMENT"
	}
	for setting, value := range settings {
		refused(t, database.With(t, setting, "'"+value+"'").Open(t), deduplicator.ErrInvalidOption, setting, value)
	}
	database = testdb.Create(t, testdb.SQLite)
	database.DSN = strings.Replace(database.DSN, "(WAL)", "(OFF)", 1)
	refused(t, database.Open(t), deduplicator.ErrInvalidOption, "journal_mode")
}

func TestRiskySettingsAreReported(t *testing.T) {
	t.Parallel()
	postgres, mysql := testdb.Create(t, testdb.PGX), testdb.Create(t, testdb.MySQL)
	open(t, mysql.Open(t))
	warned(t, open(t, postgres.With(t, "synchronous_commit", "off").Open(t)), "synchronous_commit")
	warned(t, open(t, postgres.Open(t), deduplicator.MaxTransactions(testdb.PoolSize)), "MaxTransactions")
	warned(t, open(t, mysql.With(t, "completion_type", "'RELEASE'").Open(t)), "completion_type")
	db := postgres.Open(t)
	exec(t, db, "ALTER TABLE processed_messages SET UNLOGGED")
	warned(t, open(t, db), "unlogged table processed_messages")
}

func TestTablesThatCannotRollBackAreNoticed(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	exec(t, db, "CREATE TABLE effects (n int) ENGINE = MyISAM")
	warned(t, open(t, db), `"effects" (MyISAM)`)
	exec(t, db, "ALTER TABLE processed_messages ENGINE = MyISAM")
	refused(t, db, deduplicator.ErrSchema, "processed_messages (MyISAM)")
}

func TestIdentitiesOutOfOrderAreNoticed(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	store := open(t, db)
	heldClaim(t, store, "a")
	heldClaim(t, store, "b")
	exec(t, db, "DELETE FROM held_messages WHERE id = 1")
	for _, pool := range []*sql.DB{db, database.With(t, "role", writer(t, database)).Open(t)} {
		for _, restart := range []string{"1", "2"} {
			exec(t, db, "ALTER TABLE held_messages ALTER id RESTART "+restart)
			refused(t, pool, deduplicator.ErrSchema, "ALTER SEQUENCE held_messages_id_seq RESTART 3")
		}
		exec(t, db, "ALTER SEQUENCE held_messages_id_seq RESTART 3")
		open(t, pool)
	}
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
	exec(t, db, "ALTER TABLE output_messages ALTER number SET CACHE 100")
	warned(t, open(t, db), "CACHE 1")
}

func hasPartitions(t *testing.T, db *sql.DB) bool {
	t.Helper()
	return count(t, db, "SHOW server_version_num") >= 150000
}

// needPartitions skips a test on a PostgreSQL that refuses them.
func needPartitions(t *testing.T) {
	t.Helper()
	if !hasPartitions(t, testdb.Open(t, testdb.PGX)) {
		t.Skip("Partitions needs PostgreSQL 15")
	}
}

func TestPartitionsNeedPostgres15(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	_, err := deduplicator.Open(t.Context(), db, deduplicator.Retention(time.Hour), deduplicator.Partitions())
	if supported := hasPartitions(t, db); supported && err != nil || !supported && !errors.Is(err, core.ErrInvalidOption) {
		t.Errorf("supported %v, error %v", supported, err)
	}
}
