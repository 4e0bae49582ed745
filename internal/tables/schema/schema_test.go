package schema_test

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// Migrate does not add a missing column to an existing table, so the error must give another remedy.
func TestMissingColumnIsNamedWithTheRemedy(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		exec(t, db, "CREATE TABLE processed_messages (consumer_name varchar(100), message_key varchar(100))")
		_, err := deduplicator.Open(t.Context(), db)
		if !errors.Is(err, deduplicator.ErrSchema) {
			t.Fatalf("Open returned %v", err)
		}
		for _, want := range []string{"processed_messages", "processed_at", "deduplicator.Prefix"} {
			if !strings.Contains(err.Error(), want) {
				t.Errorf("%q does not name %s", err, want)
			}
		}
		open(t, db, deduplicator.Prefix("shop_"))
	})
}

// A key of a recommended kind takes at most 160 bytes, with all indexes. Here 100,000 UUIDs of
// version 7 come in a minute, for four handlers, and not quite in their order.
func TestKeysAreSmall(t *testing.T) {
	t.Parallel()
	const keys = 100_000
	db := testdb.Open(t, testdb.PGX)
	open(t, db, deduplicator.Retention(day))
	exec(t, db, `INSERT INTO processed_messages (processed_at, consumer_name, message_key, fingerprint)
		SELECT now() + i * interval '600 microseconds', (ARRAY['stock', 'bills', 'mails', 'carts'])[1 + i % 4],
			overlay(overlay(gen_random_uuid()::text PLACING to_char(i + random() * 20, 'FM00000000') FROM 1) PLACING '7' FROM 15),
			decode('01020304', 'hex') FROM `+testdb.Numbers(keys)+" ORDER BY i")
	if bytes := count(t, db, "SELECT pg_table_size('processed_messages') + pg_indexes_size('processed_messages')") / keys; bytes > 160 {
		t.Errorf("a key takes %d bytes", bytes)
	}
}

func TestPrefixesKeepStoresApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		prefixes := []string{"", "Shop_", strings.Repeat("p", 30) + "a", strings.Repeat("p", 30) + "b"}
		if database.Driver.Dialect == sqldb.SQLite {
			if _, err := deduplicator.Open(t.Context(), db, deduplicator.Prefix("main.")); !errors.Is(err, deduplicator.ErrInvalidOption) {
				t.Errorf("a prefix with a schema: error %v", err)
			}
		} else { // not the one that unqualified names mean
			prefixes = append(prefixes, testdb.Create(t, database.Driver).Name+".stock_")
		}
		for _, prefix := range prefixes {
			works(t, open(t, db, deduplicator.Prefix(prefix)))
			open(t, db, deduplicator.Prefix(prefix)) // once more
		}
	})
}

func TestManyInstancesOpenAtOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		const instances = 10
		if database.Driver == testdb.SQLite { // The instances also race to create the file.
			testdb.NoError(t, os.Remove(database.Name))
		}
		errs := make(chan error, instances)
		for range instances {
			db := database.Open(t)
			go func() {
				_, err := deduplicator.Open(t.Context(), db)
				errs <- err
			}()
		}
		for range instances {
			if err := wait.Receive(t, "an instance's Open to return", errs); err != nil {
				t.Error(err)
			}
		}
		works(t, open(t, database.Open(t)))
	})
}

// CREATE INDEX IF NOT EXISTS waited for the handlers that were running, and meanwhile every
// new message waited for it.
func TestOpenDoesNotWaitForHandlers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		_, err := core.StoreOf(open(t, db)).Process(t.Context(), claimOf("a"), func(context.Context, *core.Tx) error {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_, err := deduplicator.Open(ctx, db)
			return err
		})
		if err != nil {
			t.Error(err)
		}
	})
}

// Rights that are missing are found when the service starts, not at a message weeks later.
func TestOpenChecksRights(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	open(t, db)
	role := writer(t, database)
	exec(t, db, "REVOKE DELETE ON held_messages FROM "+role)
	limited := database.With(t, "role", role).Open(t)
	_, err := deduplicator.Open(t.Context(), limited)
	if !errors.Is(err, deduplicator.ErrSchema) || !strings.Contains(err.Error(), "held_messages") || strings.Contains(err.Error(), "processed_messages") {
		t.Errorf("Open returned %v", err)
	}
}

// A service without the right to create tables could have no Retention on MySQL: Open tried to create the
// index that Schema had created.
func TestRetentionNeedsNoRightToCreate(t *testing.T) {
	t.Parallel()
	database := testdb.Create(t, testdb.MySQL)
	db, retention := database.Open(t), deduplicator.Retention(day)
	open(t, db, retention)
	config := must(mysql.ParseDSN(database.DSN))(t)
	config.User, config.Passwd = database.Name, "secret"
	exec(t, db, "CREATE USER "+database.Name+" IDENTIFIED BY 'secret'")
	t.Cleanup(func() {
		if _, err := db.Exec("DROP USER " + database.Name); err != nil {
			t.Error(err)
		}
	})
	exec(t, db, "GRANT SELECT, INSERT, UPDATE, DELETE ON "+database.Name+".* TO "+database.Name)
	limited := *database
	limited.DSN = config.FormatDSN()
	open(t, limited.Open(t), retention)
}

// A connection was lost while Open looked at the tables, and it said that they are missing.
func TestLostConnectionIsNoMissingTable(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		open(t, db)
		var cut atomic.Bool
		lossy := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if strings.Contains(e.Query, "WHERE 1 = 0") && cut.CompareAndSwap(false, true) {
				return sqlhook.ErrCut
			}
			return nil
		})
		if _, err := deduplicator.Open(t.Context(), lossy); !errors.Is(err, deduplicator.ErrUnavailable) || errors.Is(err, deduplicator.ErrSchema) {
			t.Errorf("got %v, want ErrUnavailable", err)
		}
	})
}
