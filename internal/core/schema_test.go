package core_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// works checks that a message has its effect once.
func works(t *testing.T, store *deduplicator.Store) {
	t.Helper()
	for _, want := range []bool{true, false} {
		isNew, err := store.Process(t.Context(), claimOf("works"), func(context.Context, *core.Tx) error { return nil })
		if isNew != want || err != nil {
			t.Errorf("new %v, want %v; error %v", isNew, want, err)
		}
	}
}

// refused checks what Open says about a database.
func refused(t *testing.T, db *sql.DB, want error, texts ...string) {
	t.Helper()
	_, err := deduplicator.Open(t.Context(), db)
	if !errors.Is(err, want) {
		t.Errorf("error %v, want %v", err, want)
		return
	}
	for _, text := range texts {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%q is not in %q", text, err)
		}
	}
}

// V41: a table without a column was left as it was, and the constructor said to run Migrate,
// which had just been run.
func TestV41_MissingColumnIsNamedWithTheRemedy(t *testing.T) {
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
		if database.Driver.Dialect == deduplicator.SQLite {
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
		errs := make(chan error, instances)
		for range instances {
			db := database.Open(t)
			go func() {
				_, err := deduplicator.Open(t.Context(), db)
				errs <- err
			}()
		}
		for range instances {
			if err := <-errs; err != nil {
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
		_, err := open(t, db).Process(t.Context(), claimOf("a"), func(context.Context, *core.Tx) error {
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

// Connections that lose what is written, or read what may be undone.
func TestUnsafeConnectionsAreRefused(t *testing.T) {
	t.Parallel()
	for dsn, connections := range map[string]int{":memory:": 0, "file::memory:": 5} { // each connection has a database of its own
		db := must(sql.Open("sqlite", dsn))(t)
		defer db.Close() //nolint:errcheck // nothing is in it
		db.SetMaxOpenConns(connections)
		refused(t, db, deduplicator.ErrInvalidOption, "SetMaxOpenConns(1)")
		db.SetMaxOpenConns(1)
		works(t, open(t, db))
	}
	dirty := testdb.Create(t, testdb.SQLite)
	dirty.DSN += "&cache=shared&_pragma=read_uncommitted(1)"
	refused(t, dirty.Open(t), deduplicator.ErrInvalidOption, "read uncommitted")

	database := testdb.Create(t, testdb.MySQL)
	refused(t, database.With(t, "autocommit", "0").Open(t), deduplicator.ErrInvalidOption, "autocommit")
	var name, level string // MariaDB and MySQL 8 have different names for it
	err := database.Open(t).QueryRowContext(t.Context(), "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')").Scan(&name, &level)
	if err != nil {
		t.Fatal(err)
	}
	refused(t, database.With(t, name, "'READ-UNCOMMITTED'").Open(t), deduplicator.ErrInvalidOption, "read uncommitted")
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

// writer returns a role of PostgreSQL that may read and change the rows of all tables, and no more.
func writer(t *testing.T, database *testdb.Database) (role string) {
	t.Helper()
	db, role := database.Open(t), database.Name+"_writer"
	exec(t, db, "CREATE ROLE "+role+" LOGIN; GRANT USAGE ON SCHEMA "+database.Name+" TO "+role+
		"; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "+database.Name+" TO "+role)
	t.Cleanup(func() {
		if _, err := db.Exec("DROP OWNED BY " + role + "; DROP ROLE " + role); err != nil {
			t.Error(err)
		}
	})
	return role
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
