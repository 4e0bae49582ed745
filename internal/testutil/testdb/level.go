package testdb

import (
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// levelVariables are the names that versions of MariaDB and MySQL have for a session's isolation level.
var levelVariables = []string{"tx_isolation", "transaction_isolation"}

// levelVariable returns one of levelVariables that a server knows.
func levelVariable(t testing.TB, server string) (name string) {
	t.Helper()
	query := "SHOW VARIABLES WHERE Variable_name IN ('" + strings.Join(levelVariables, "', '") + "')"
	NoError(t, adminPool(t, MySQL.driver, server).QueryRowContext(t.Context(), query).Scan(&name, new(string)))
	return name
}

// AtServersLevel returns the database as a DSN reaches it that sets no isolation level. On MariaDB and MySQL that level
// is repeatable read, so the middlewares and the plugin start only if the store has deduplicator.Isolation. [Create]
// lowers the level in order that one rig can serve all databases without that option.
func (database *Database) AtServersLevel(t testing.TB) *Database {
	t.Helper()
	changed := *database
	if database.Driver.Dialect == sqldb.MySQL {
		config := Must(mysql.ParseDSN(database.DSN))(t)
		for _, name := range levelVariables {
			delete(config.Params, name)
		}
		changed.DSN = config.FormatDSN()
	}
	return &changed
}
