package testdb

import (
	"hash/crc32"
	"os"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

// InTurn is [need.InTurn] for drivers. It is not for a test of a dialect's SQL, locks or errors, which needs them all.
// If a server is missing, it returns all drivers, so that the row still runs on the others.
func InTurn(row int, drivers []Driver) []Driver {
	for _, d := range drivers {
		if d.Dialect == sqldb.PostgreSQL && os.Getenv(PostgresVariable) == "" ||
			d.Dialect == sqldb.MySQL && os.Getenv(mysqlVariable()) == "" {
			return drivers
		}
	}
	return need.InTurn(row, drivers)
}

// OneOf is [InTurn] for a test that has no row number. Its name decides, so it gets the same driver in every run.
func OneOf(t testing.TB, drivers []Driver) []Driver {
	return InTurn(int(crc32.ChecksumIEEE([]byte(t.Name()))>>1), drivers)
}
