package virtualdb

import (
	"database/sql"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// Another returns one more database with the bubble's clock, as a ledger needs. Call it inside [Run].
func Another(t *testing.T) *sql.DB {
	t.Helper()
	file := testdb.Create(t, testdb.SQLite)
	db := sql.OpenDB(virtualConnector{file.Open(t).Driver(), testdb.SQLiteDSN(file.Name, 0) + "&_txlock=immediate"})
	t.Cleanup(func() { testdb.NoError(t, db.Close()) })
	return db
}
