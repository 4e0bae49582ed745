package sqldb

import (
	"context"
	"database/sql"
	"slices"
	"strings"
	"time"
)

// Querier is a pool, a connection or a transaction.
type Querier interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Catalog describes tables without locking them. A missing table is no error, so it can be used inside a
// PostgreSQL transaction. Tables are named as in a statement: see [Database.Table].
//
// MySQL hides the tables on which the user has no permission at all.
type Catalog struct {
	Querier Querier
	Dialect Dialect
}

// Catalog returns the catalog as the pool sees it.
func (d *Database) Catalog() Catalog { return Catalog{Querier: d.DB, Dialect: d.Dialect} }

// Columns are the names of a table's columns, in lower case. A table that does not exist has none.
type Columns []string

// Missing returns those of names that are not among the columns.
func (c Columns) Missing(names ...string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(c, name) })
}

// Has reports whether all of names are among the columns.
func (c Columns) Has(names ...string) bool { return len(c.Missing(names...)) == 0 }

const mysqlTable = " WHERE table_schema = COALESCE(NULLIF(?, ''), DATABASE()) AND table_name = ?"

// Columns returns the columns of a table or view.
func (c Catalog) Columns(ctx context.Context, table string) (Columns, error) {
	return c.names(ctx, table, map[Dialect]string{
		PostgreSQL: "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped",
		MySQL:      "SELECT column_name FROM information_schema.columns" + mysqlTable,
		SQLite:     "SELECT name FROM pragma_table_info(?)",
	})
}

// KeyColumns returns the columns that are declared the way this module declares keys, which applications rarely do.
func (c Catalog) KeyColumns(ctx context.Context, table string) (Columns, error) {
	return c.names(ctx, table, map[Dialect]string{
		PostgreSQL: "SELECT attname FROM pg_attribute JOIN pg_collation c ON c.oid = attcollation" +
			" WHERE attrelid = to_regclass($1) AND atttypid = 'text'::regtype AND collname = 'C'",
		MySQL: "SELECT column_name FROM information_schema.columns" + mysqlTable + " AND column_type = 'varbinary(255)'",
		SQLite: "SELECT c.name FROM sqlite_master t, pragma_table_info(t.name) c" +
			" WHERE t.name = ? COLLATE NOCASE AND t.sql LIKE '%WITHOUT ROWID%' AND upper(c.type) = 'TEXT'",
	})
}

// HasIndex reports whether a table has an index of that name.
func (c Catalog) HasIndex(ctx context.Context, table, index string) (bool, error) {
	indexes, err := c.names(ctx, table, map[Dialect]string{
		PostgreSQL: "SELECT relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = to_regclass($1)",
		MySQL:      "SELECT index_name FROM information_schema.statistics" + mysqlTable,
		SQLite:     "SELECT name FROM pragma_index_list(?)",
	})
	return slices.Contains(indexes, strings.ToLower(unquote(index))), err
}

// catalogPatience is how long a query waits for a SQLite writer that locks readers out.
const catalogPatience = 30 * time.Second

func (c Catalog) names(ctx context.Context, table string, queries map[Dialect]string) ([]string, error) {
	var names []string
	err := Retry(ctx, catalogPatience, func() error {
		names = nil
		rows, err := c.query(ctx, queries[c.Dialect], table)
		return EachRow(rows, err, func() error {
			var name string
			err := rows.Scan(&name)
			names = append(names, strings.ToLower(name))
			return err
		})
	})
	return names, err
}

func (c Catalog) query(ctx context.Context, query, table string) (*sql.Rows, error) {
	switch c.Dialect {
	case PostgreSQL:
		return c.Querier.QueryContext(ctx, query, table)
	case MySQL:
		return c.Querier.QueryContext(ctx, query, schemaOf(unquote(table)), Base(unquote(table)))
	default:
		return c.Querier.QueryContext(ctx, query, unquote(table))
	}
}

var unquote = strings.NewReplacer(`"`, "", "`", "").Replace

// schemaOf returns the part of a name before the dot, or "" without one.
func schemaOf(name string) string { return name[:max(strings.LastIndexByte(name, '.'), 0)] }
