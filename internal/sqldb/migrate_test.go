package sqldb_test

import (
	"context"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
)

// A session outlives its connection where that is borrowed from another pool, as in storetest.
func TestMigrationLeavesNothingInTheSession(t *testing.T) {
	t.Parallel()
	db := testdb.Create(t, testdb.MySQL).With(t, "lock_wait_timeout", "77").Open(t)
	db.SetMaxOpenConns(1)
	borrowed := testdb.Hook(t, db, func(context.Context, sqlhook.Event) error { return nil })
	for script, fails := range map[string]bool{"CREATE TABLE a (id integer)": false, "DROP TABLE missing": true} {
		err := sqldb.Apply(t.Context(), borrowed, sqldb.MySQL, script)
		if (err != nil) != fails {
			t.Errorf("%s: error %v", script, err)
		}
		testdb.Want(t, borrowed, 0, "SELECT RELEASE_ALL_LOCKS()")
		testdb.Want(t, borrowed, 77, "SELECT @@lock_wait_timeout")
	}
}

// SQLite's transaction is begun by a statement, so database/sql would return its connection to the pool still open.
func TestFailedMigrationOnSQLiteIsRolledBack(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	db.SetMaxOpenConns(1)
	err := sqldb.Apply(t.Context(), db, sqldb.SQLite, "CREATE TABLE a (id integer); DROP TABLE missing")
	require.ErrorContains(t, err, "DROP TABLE missing")
	testdb.Want(t, db, 0, "SELECT COUNT(*) FROM sqlite_master WHERE name = 'a'")
	require.NoError(t, sqldb.Apply(t.Context(), db, sqldb.SQLite, "CREATE TABLE a (id integer)"))
}

func TestStatementsHaveNoComments(t *testing.T) {
	t.Parallel()
	const script = "-- first; second\nCREATE TABLE a (\n\tn int DEFAULT -1, \t-- one; -- two\n\t-- three\n\tm int\n);;\nSELECT 1 -- last"
	require.Equal(t, []string{"CREATE TABLE a (\n\tn int DEFAULT -1,\n\n\tm int\n)", "SELECT 1"}, sqldb.Statements(script))
}

func TestStatementsAreNotSplitInsideQuotes(t *testing.T) {
	t.Parallel()
	want := []string{`DROP TABLE "a--b;'c".d`, "DROP TABLE `a--b;'c`.d", `SELECT 'a--b;"c'`}
	require.Equal(t, want, sqldb.Statements(strings.Join(want, "; -- it's a \"comment\n")))
}

func TestStoreWorksInASchemaWithAnUnusualName(t *testing.T) {
	t.Parallel()
	if testdb.OnCitus() {
		t.Skip("the test's schema would not be distributed")
	}
	for _, suffix := range []string{"--staging", " Shop; it's #1", "?{a}%s$1"} {
		t.Run(suffix, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				renamed := createSchema(t, database, database.Name+suffix)
				for _, wantNew := range []bool{true, false} { // The second Open finds the tables and the index.
					store := teststore.Open(t, renamed.Open(t), deduplicator.Retention(time.Hour))
					claim := teststore.Claim("a")
					claim.Published = time.Now()
					require.Equal(t, wantNew, testdb.Must(core.StoreOf(store).Process(t.Context(), claim, teststore.Nothing))(t))
					testdb.Must(store.Clean(t.Context(), claim.Handler))(t)
				}
			})
		})
	}
}

// createSchema creates a further schema, or on MySQL a database, on the server of database.
func createSchema(t *testing.T, database *testdb.Database, name string) *testdb.Database {
	t.Helper()
	admin, quoted, created := database.Open(t), database.Driver.Dialect.Quote(name), *database
	drop := "DROP SCHEMA " + quoted
	if database.Driver.Dialect == sqldb.PostgreSQL {
		drop += " CASCADE"
		created.DSN = strings.ReplaceAll(database.With(t, "search_path", quoted).DSN, "+", "%20")
	} else {
		created.DSN = strings.Replace(created.DSN, database.Name, url.PathEscape(name), 1)
	}
	testdb.Exec(t, admin, "CREATE SCHEMA "+quoted)
	t.Cleanup(func() {
		_, err := admin.ExecContext(context.WithoutCancel(t.Context()), drop)
		testdb.NoError(t, err)
	})
	return &created
}
