package sqldb_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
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

func TestStatementsHaveNoComments(t *testing.T) {
	t.Parallel()
	const script = "-- first; second\nCREATE TABLE a (\n\tn int DEFAULT -1, \t-- one; -- two\n\t-- three\n\tm int\n);;\nSELECT 1 -- last"
	require.Equal(t, []string{"CREATE TABLE a (\n\tn int DEFAULT -1,\n\n\tm int\n)", "SELECT 1"}, sqldb.Statements(script))
}
