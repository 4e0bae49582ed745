package testdb

import (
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

// OneOf is [InTurn] at the row that [need.RowOf] gives the test.
func OneOf(t testing.TB, drivers []Driver) []Driver {
	return InTurn(need.RowOf(t), drivers)
}
