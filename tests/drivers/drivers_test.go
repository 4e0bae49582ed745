// Package drivers_test runs the contract of the store on drivers that the module itself does
// not use.
package drivers_test

import (
	"testing"

	_ "github.com/lib/pq"                    // driver "postgres"
	_ "github.com/ncruces/go-sqlite3/driver" // driver "sqlite3"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestDrivers(t *testing.T) {
	t.Parallel()
	testdb.On(t, []testdb.Driver{testdb.PQ, testdb.SQLite3}, func(t *testing.T, database *testdb.Database) {
		storetest.Test(t, database.Open(t))
	})
}
