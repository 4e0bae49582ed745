package preflight_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestHarmfulSettingsAreRefused(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	settings := map[string]string{"completion_type": "CHAIN"}
	if testdb.IsMariaDB(database.Driver) {
		settings["sql_mode"] = "EMPTY_STRING_IS_NULL"
		settings["sql_safe_updates"] = "ON"
	} else {
		wantWarning(t, core.StoreOf(open(t, database.With(t, "sql_safe_updates", "1").Open(t))), "sql_safe_updates")
	}
	if count(t, database.Open(t), "SELECT @@log_bin") == 1 {
		settings["binlog_format"] = "STATEMENT"
	}
	for setting, value := range settings {
		wantOpenRefused(t, database.With(t, setting, "'"+value+"'").Open(t), deduplicator.ErrInvalidOption, setting, value)
	}
	database = testdb.Create(t, testdb.SQLite)
	database.DSN = strings.Replace(database.DSN, "(WAL)", "(OFF)", 1)
	wantOpenRefused(t, database.Open(t), deduplicator.ErrInvalidOption, "journal_mode")
}

func TestRiskySettingsAreReported(t *testing.T) {
	t.Parallel()
	postgres, mysql := testdb.Create(t, testdb.PGX), testdb.Create(t, testdb.MySQL)
	open(t, mysql.Open(t))
	wantWarning(t, core.StoreOf(open(t, postgres.With(t, "synchronous_commit", "off").Open(t))), "synchronous_commit")
	wantWarning(t, core.StoreOf(open(t, postgres.Open(t), deduplicator.MaxTransactions(testdb.PoolSize))), "MaxTransactions")
	wantWarning(t, core.StoreOf(open(t, mysql.With(t, "completion_type", "'RELEASE'").Open(t))), "completion_type")
	db := postgres.Open(t)
	exec(t, db, "ALTER TABLE processed_messages SET UNLOGGED")
	wantWarning(t, core.StoreOf(open(t, db)), "unlogged table processed_messages")
}

func TestTablesThatCannotRollBackAreNoticed(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	exec(t, db, "CREATE TABLE effects (n int) ENGINE = MyISAM")
	wantWarning(t, core.StoreOf(open(t, db)), `"effects" (MyISAM)`)
	exec(t, db, "ALTER TABLE processed_messages ENGINE = MyISAM")
	wantOpenRefused(t, db, deduplicator.ErrSchema, "processed_messages (MyISAM)")
}

func TestIdentitiesOutOfOrderAreNoticed(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	store := open(t, db)
	heldClaim(t, core.StoreOf(store), "a")
	heldClaim(t, core.StoreOf(store), "b")
	exec(t, db, "DELETE FROM held_messages WHERE id = 1")
	for _, pool := range []*sql.DB{db, database.With(t, "role", writer(t, database)).Open(t)} {
		for _, restart := range []string{"1", "2"} {
			exec(t, db, "ALTER TABLE held_messages ALTER id RESTART "+restart)
			wantOpenRefused(t, pool, deduplicator.ErrSchema, "ALTER SEQUENCE held_messages_id_seq RESTART 3")
		}
		exec(t, db, "ALTER SEQUENCE held_messages_id_seq RESTART 3")
		open(t, pool)
	}
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
	exec(t, db, "ALTER TABLE output_messages ALTER number SET CACHE 100")
	wantWarning(t, core.StoreOf(open(t, db)), "CACHE 1")
}

// Connections that lose what is written, or read what may be undone.
func TestUnsafeConnectionsAreRefused(t *testing.T) {
	t.Parallel()
	for dsn, connections := range map[string]int{":memory:": 0, "file::memory:": 5} { // each connection has a database of its own
		db := must(sql.Open("sqlite", dsn))(t)
		defer db.Close() //nolint:errcheck // nothing is in it
		db.SetMaxOpenConns(connections)
		wantOpenRefused(t, db, deduplicator.ErrInvalidOption, "SetMaxOpenConns(1)")
		db.SetMaxOpenConns(1)
		works(t, open(t, db))
	}
	dirty := testdb.Create(t, testdb.SQLite)
	dirty.DSN += "&cache=shared&_pragma=read_uncommitted(1)"
	wantOpenRefused(t, dirty.Open(t), deduplicator.ErrInvalidOption, "read uncommitted")

	database := testdb.Create(t, testdb.MySQL)
	// The advice must also work if the server's default, and not the DSN, turns autocommit off.
	wantOpenRefused(t, database.With(t, "autocommit", "0").Open(t), deduplicator.ErrInvalidOption, "set autocommit=1")
	var name, level string // MariaDB and MySQL 8 have different names for it
	err := database.Open(t).QueryRowContext(t.Context(), "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')").Scan(&name, &level)
	if err != nil {
		t.Fatal(err)
	}
	wantOpenRefused(t, database.With(t, name, "'READ-UNCOMMITTED'").Open(t), deduplicator.ErrInvalidOption, "read uncommitted")
}

func TestServerThatDoesNotAnswer(t *testing.T) {
	t.Parallel()
	silent := must(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer silent.Close() //nolint:errcheck // nobody was answered
	for driver, dsn := range map[string]string{"pgx": "postgres://u:topsecret@%s/x?sslmode=disable", "mysql": "u:topsecret@tcp(%s)/x"} {
		db, err := sql.Open(driver, strings.Replace(dsn, "%s", silent.Addr().String(), 1))
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		_, err = deduplicator.Open(ctx, db)
		cancel()
		if !errors.Is(err, deduplicator.ErrUnavailable) || strings.Contains(err.Error(), "topsecret") {
			t.Errorf("%s: error %v, want %v without a secret", driver, err, deduplicator.ErrUnavailable)
		}
		_ = db.Close()
	}
}
