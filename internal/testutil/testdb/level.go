package testdb

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// AtReadCommitted returns a database of MariaDB or MySQL with that level in its DSN. A store then needs no
// deduplicator.Isolation, and sets no level for its transactions. Other databases stay as they are.
func (database *Database) AtReadCommitted(t testing.TB) *Database {
	t.Helper()
	if database.Driver.Dialect != sqldb.MySQL {
		return database
	}
	// The variable's name depends on the server and its version.
	const query = "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation')"
	var name string
	server := adminPool(t, MySQL.driver, Server(t, mysqlVariable()))
	NoError(t, server.QueryRowContext(t.Context(), query).Scan(&name, new(string)))
	return database.With(t, name, "'READ-COMMITTED'")
}
