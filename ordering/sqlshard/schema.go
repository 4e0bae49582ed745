package sqlshard

import (
	_ "embed"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Dialect names a kind of SQL database. It is the same type as deduplicator.Dialect.
type Dialect = sqldb.Dialect

// The supported dialects. MySQL includes MariaDB.
const (
	PostgreSQL = sqldb.PostgreSQL
	MySQL      = sqldb.MySQL
)

//go:embed schema/postgresql.sql
var forPostgreSQL string

//go:embed schema/mysql.sql
var forMySQL string

// Schema returns the statements that create this package's tables, for a migration tool. They can be repeated. Once the
// tables exist, publishers and subscribers need no DDL permission. It returns [ordering.ErrInvalidOption] for an
// unsupported dialect.
func Schema(dialect Dialect) (string, error) {
	switch dialect {
	case PostgreSQL:
		return forPostgreSQL, nil
	case MySQL:
		return forMySQL, nil
	default:
		return "", fmt.Errorf("%w: sqlshard.Schema: dialect is %q, must be %q or %q",
			ordering.ErrInvalidOption, dialect, PostgreSQL, MySQL)
	}
}
