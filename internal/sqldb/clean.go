package sqldb

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
)

// DeleteOldest returns the statement that deletes a batch of rows of a quoted table
// whose time column is before end, oldest first, by the index on that column. A
// condition on the rows, which are p there, begins with AND. key is the table's
// primary key.
func (d Dialect) DeleteOldest(table, column, end, condition string, rows int, key ...string) string {
	batch := column + " < " + end + condition + fmt.Sprintf(" ORDER BY %s LIMIT %d", column, rows)
	columns := strings.Join(key, ", ")
	switch d {
	case PostgreSQL:
		// Rows that another cleaner is at are skipped, not waited for. Those that are
		// locked here stay where they are, so that ctid finds them.
		return DeleteFound(table, "SELECT tableoid, ctid FROM "+table+" p WHERE "+batch+" FOR UPDATE OF p SKIP LOCKED")
	case MySQL:
		// A DELETE with ORDER BY and LIMIT would read and lock the whole table where
		// the optimizer thinks that most rows are due. Inside a DELETE, MySQL locks what
		// a subquery reads, shared: two cleaners would then wait for each other. So it is
		// locked for update, and another cleaner's rows are skipped.
		same := make([]string, len(key))
		for i, column := range key {
			same[i] = "d." + column + " = b." + column
		}
		return "DELETE d FROM (SELECT " + columns + " FROM " + table + " p WHERE " + batch + " FOR UPDATE SKIP LOCKED) b STRAIGHT_JOIN " + table +
			" d ON " + strings.Join(same, " AND ")
	default:
		return "DELETE FROM " + table + " WHERE (" + columns + ") IN (SELECT " + columns + " FROM " + table + " p WHERE " + batch + ")"
	}
}

// DeleteFound returns PostgreSQL's statement that deletes the rows whose tableoid and ctid a query selects.
// A ctid alone names a row in each partition. IS TRUE keeps the planner from a join, which may read the whole table.
func DeleteFound(table, query string) string {
	return "WITH found AS (" + query + ") DELETE FROM " + table + " WHERE ctid = ANY (ARRAY(SELECT ctid FROM found)) AND ((tableoid, ctid) IN (SELECT * FROM found)) IS TRUE"
}

// ReadCommitted returns the options of a transaction in which each statement sees all that was committed before it.
func (d Dialect) ReadCommitted() *sql.TxOptions {
	if d == SQLite { // it has one writer
		return nil
	}
	return &sql.TxOptions{Isolation: sql.LevelReadCommitted}
}

// DeleteBatch runs a statement of DeleteOldest at read committed: MySQL's default
// would also lock the gaps between the rows. args are those of its condition.
func DeleteBatch(ctx context.Context, db Pool, d Dialect, statement string, args ...any) (rows int64, err error) {
	err = InTx(ctx, db, d.ReadCommitted(), func(tx *sql.Tx) error {
		result, err := tx.ExecContext(ctx, statement, args...)
		if err == nil {
			rows, err = result.RowsAffected()
		}
		return err
	})
	return rows, err
}
