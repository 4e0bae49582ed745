package sqldb

import (
	"context"
	"database/sql"
)

// UnsafeSetting is a server setting with which a crash can lose committed transactions.
type UnsafeSetting struct{ Name, Value, Safe string }

// UnsafeSettings returns the settings that make the commits of db's connections less than durable.
func UnsafeSettings(ctx context.Context, db *sql.DB, dialect Dialect) (found []UnsafeSetting, err error) {
	switch dialect {
	case PostgreSQL:
		rows, err := db.QueryContext(ctx,
			"SELECT name FROM unnest(ARRAY['fsync', 'synchronous_commit']) AS name WHERE current_setting(name) = 'off'")
		err = EachRow(rows, err, func() error {
			found = append(found, UnsafeSetting{Value: "off", Safe: "on"})
			return rows.Scan(&found[len(found)-1].Name)
		})
		return found, err
	case MySQL:
		const flush = "innodb_flush_log_at_trx_commit"
		values, err := Variables(ctx, db, flush, "wsrep_on")
		replicated := values["wsrep_on"] == "ON" // On Galera, the other nodes have the transaction.
		if lazy := values[flush] == "0" || values[flush] == "2"; lazy && !replicated {
			found = append(found, UnsafeSetting{Name: flush, Value: values[flush], Safe: "1"})
		}
		return found, err
	default:
		return nil, nil
	}
}

// UnloggedTables returns those of some PostgreSQL tables that a crash or failover empties, without their schemas.
func UnloggedTables(ctx context.Context, db Querier, tables []string) (unlogged []string, err error) {
	rows, err := db.QueryContext(ctx, "SELECT relname FROM unnest(CAST($1 AS text[])) AS name"+
		" JOIN pg_class ON oid = to_regclass(name) WHERE relpersistence = 'u' ORDER BY relname", Texts(tables))
	err = EachRow(rows, err, func() error {
		unlogged = append(unlogged, "")
		return rows.Scan(&unlogged[len(unlogged)-1])
	})
	return unlogged, err
}

// MySQLTable is a table and its storage engine.
type MySQLTable struct{ Schema, Name, Engine string }

// NonTransactionalTables returns the MySQL tables that cannot roll back, in the connection's database and in
// otherSchema, which may be empty.
func NonTransactionalTables(ctx context.Context, db Querier, otherSchema string) (tables []MySQLTable, err error) {
	rows, err := db.QueryContext(ctx, `SELECT t.table_schema, t.table_name, t.engine
		FROM information_schema.tables t JOIN information_schema.engines e ON e.engine = t.engine
		WHERE t.table_schema IN (DATABASE(), ?) AND e.transactions <> 'YES' ORDER BY t.table_name`, otherSchema)
	err = EachRow(rows, err, func() error {
		var table MySQLTable
		err := rows.Scan(&table.Schema, &table.Name, &table.Engine)
		tables = append(tables, table)
		return err
	})
	return tables, err
}
