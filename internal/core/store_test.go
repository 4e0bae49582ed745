package core_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"log"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestStore(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.MySQLFoundRowsParseTime, testdb.SQLite}, func(t *testing.T, database *testdb.Database) {
		storetest.Test(t, database.Open(t))
	})
}

func TestStoreWithReadCommittedInMySQLsDSN(t *testing.T) {
	t.Parallel()
	storetest.Test(t, testdb.Create(t, testdb.MySQL).AtReadCommitted(t).Open(t))
}

func TestStoreAboveReadCommitted(t *testing.T) {
	t.Parallel()
	for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
		for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQL} {
			t.Run(driver.Name+" "+level.String(), func(t *testing.T) {
				t.Parallel()
				storetest.Test(t, testdb.Open(t, driver), deduplicator.Isolation(level))
			})
		}
	}
}

// SQLite's own wait for its one writer is the user's setting. So is a Retention, with which the suite failed
// and then hung: its messages did not say their age.
func TestStoreOnSQLiteWithoutItsWait(t *testing.T) {
	t.Parallel()
	for _, journal := range []string{"WAL", "DELETE"} {
		t.Run(journal, func(t *testing.T) {
			t.Parallel()
			database := testdb.Database{Driver: testdb.SQLite, DSN: fmt.Sprintf("file:%s?_pragma=busy_timeout(0)&_pragma=journal_mode(%s)",
				filepath.Join(t.TempDir(), "test.db"), journal)}
			storetest.Test(t, database.Open(t), deduplicator.Retention(time.Hour))
		})
	}
}

// V61: the first suite hung on Galera, where any commit may be refused because of another
// node's. Here every third one is.
func TestV61_StoreOnADatabaseThatAbortsTransactions(t *testing.T) {
	t.Parallel()
	for d, refusal := range map[testdb.Driver]error{
		testdb.PGX:   &pgconn.PgError{Code: "40001"},
		testdb.MySQL: &mysql.MySQLError{Number: 1213},
	} {
		t.Run(d.Name, func(t *testing.T) {
			t.Parallel()
			var commits atomic.Int32
			database := testdb.Create(t, d)
			connector := must(database.Open(t).Driver().(driver.DriverContext).OpenConnector(database.DSN))(t)
			db := sql.OpenDB(sqlhook.Wrap(connector, func(ctx context.Context, e sqlhook.Event) error {
				if e.Step != sqlhook.Commit || commits.Add(1)%3 != 0 {
					return nil
				}
				if _, err := e.Conn.(driver.ExecerContext).ExecContext(ctx, "ROLLBACK", nil); err != nil {
					return err
				}
				return refusal
			}))
			db.SetMaxOpenConns(testdb.PoolSize)
			t.Cleanup(func() { _ = db.Close() })
			storetest.Test(t, db)
		})
	}
}

// It is not parallel, because it replaces slog's default logger.
func TestOnlyAnOpenThatWaitsForItsTablesSaysSo(t *testing.T) {
	defer log.SetOutput(log.Writer())
	defer log.SetFlags(log.Flags())
	defer slog.SetDefault(slog.Default())
	for lock, wantsLine := range map[time.Duration]bool{0: false, time.Minute: true} {
		database, output := testdb.Create(t, testdb.SQLite), must(os.Create(filepath.Join(t.TempDir(), "log")))(t)
		slog.SetDefault(slog.New(slog.NewTextHandler(output, nil)))
		synctest.Test(t, func(t *testing.T) {
			open(t, testdb.Hook(t, database.Open(t), func(_ context.Context, e sqlhook.Event) error {
				if e.Step == sqlhook.Statement && strings.HasSuffix(e.Query, `"processed_messages" WHERE 1 = 0`) {
					time.Sleep(lock)
				}
				return nil
			}))
			time.Sleep(time.Hour)
		})
		noError(t, output.Close())
		if said := string(must(os.ReadFile(output.Name()))(t)); strings.Contains(said, "Open is still waiting") != wantsLine {
			t.Errorf("after a lock of %v, the log has %q", lock, said)
		}
	}
}
