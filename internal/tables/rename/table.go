package rename

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
)

// Table says how a table with the column consumer_name is renamed.
type Table struct {
	Name string // without the prefix

	// Cursor is the text or number column by which rows are split into batches. It must be the first column of an
	// index, or the one after consumer_name. If it is consumer_name itself, all rows move in one transaction.
	Cursor string

	// Key lists the other columns of the primary key, if that includes consumer_name. If both names have a row with the
	// same key, only one stays: the row with the higher value in the column Higher, or else the new name's row.
	Key    []string
	Higher string
}

// batchRows is how many rows a transaction moves, or more if they have the same value of the cursor.
const batchRows = 2000

// Count returns how many rows a name has.
func (t Table) Count(ctx context.Context, db *sqldb.Database, name string) (rows int, err error) {
	err = db.QueryRowContext(ctx, db.Bind("SELECT COUNT(*) FROM "+t.table()+" WHERE consumer_name = ?"), name).Scan(&rows)
	return rows, err
}

func (t Table) table() string { return "{" + t.Name + "}" }

// Move moves all rows, in transactions that are recorded under entry. Each transaction commits separately.
func (t Table) Move(ctx context.Context, db *sqldb.Database, entry *audit.Entry, names Names) error {
	mayHavePairs, err := t.mayHavePairs(ctx, db, names)
	if err != nil {
		return err
	}
	for b := (batch{Table: t, Names: names, deletesPairs: mayHavePairs}); ; b.after = b.last {
		if err := b.findLast(ctx, db); err != nil || !b.last.Valid {
			return err
		}
		if err := entry.Record(ctx, db, func(tx audit.Tx) error { return b.move(ctx, tx) }); err != nil {
			return err
		}
	}
}

// mayHavePairs reports whether both names can have a row with the same key. It pays to rule that out: PostgreSQL's
// statistics do not know an unused name, so each batch's search for pairs would read all rows that have moved.
//
// If a process writes such a row later, despite the lock, the move fails on the primary key. The repeated rename then
// finds rows of the new name, and searches for pairs.
func (t Table) mayHavePairs(ctx context.Context, db *sqldb.Database, names Names) (bool, error) {
	if t.Higher == "" && len(t.Key) == 0 {
		return false, nil
	}
	rows, err := t.Count(ctx, db, names.To)
	return rows > 0, err
}

// batch is the rows within a range of the cursor.
type batch struct {
	Table
	Names
	after, last  sql.NullString
	deletesPairs bool
}

// start returns the SQL condition for the batch's lower bound on a table alias. It is empty for the first batch.
func (b batch) start(alias string) (condition string, args []any) {
	if !b.after.Valid {
		return "", nil
	}
	return " AND " + alias + "." + b.Cursor + " > ?", []any{b.after.String}
}

func (b *batch) findLast(ctx context.Context, db *sqldb.Database) error {
	start, args := b.start("a")
	query := fmt.Sprintf("SELECT MAX(c) FROM (SELECT a.%s AS c FROM %s a WHERE a.consumer_name = ?%s"+
		" ORDER BY a.%[1]s LIMIT %[4]d) AS n", b.Cursor, b.table(), start, batchRows)
	return db.QueryRowContext(ctx, db.Bind(query), append([]any{b.From}, args...)...).Scan(&b.last)
}

// within returns the SQL condition that a row of a table alias is in the batch and has the old name.
func (b batch) within(alias string) (condition string, args []any) {
	start, args := b.start(alias)
	return alias + ".consumer_name = ? AND " + alias + "." + b.Cursor + " <= ?" + start, append([]any{b.From, b.last.String}, args...)
}

func (b batch) move(ctx context.Context, tx audit.Tx) error {
	if b.deletesPairs && b.Higher != "" {
		if err := b.deleteOfPair(ctx, tx, "kept", " AND moved."+b.Higher+" > kept."+b.Higher); err != nil {
			return err
		}
	}
	if b.deletesPairs {
		if err := b.deleteOfPair(ctx, tx, "moved", ""); err != nil {
			return err
		}
	}
	within, args := b.within("a")
	return tx.Write(ctx, "UPDATE "+b.table()+" AS a SET consumer_name = ? WHERE "+within, append([]any{b.To}, args...)...)
}

// deleteOfPair deletes one row of each pair that has the same key under both names. Victim is the alias of the row to
// delete: "moved" for the old name's row, or "kept" for the new name's.
func (b batch) deleteOfPair(ctx context.Context, tx audit.Tx, victim, condition string) error {
	within, args := b.within("moved")
	pairs := b.table() + " moved JOIN " + b.table() + " kept ON kept.consumer_name = ?"
	key := victim + ".consumer_name"
	for _, column := range b.Key {
		pairs += " AND kept." + column + " = moved." + column
		key += ", " + victim + "." + column
	}
	pairs += " WHERE " + within + condition
	statement := "DELETE " + victim + " FROM " + pairs
	if tx.DB.Dialect != sqldb.MySQL {
		columns := strings.Join(append([]string{"consumer_name"}, b.Key...), ", ")
		statement = "DELETE FROM " + b.table() + " WHERE (" + columns + ") IN (SELECT " + key + " FROM " + pairs + ")"
	}
	return tx.Write(ctx, statement, append([]any{b.To}, args...)...)
}
