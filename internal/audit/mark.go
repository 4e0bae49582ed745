package audit

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Mark is a row of the table actions that records a state and not an event, such as a rename that is unfinished. That
// table exists at every schema step, so a mark needs no DDL. Marks are neither listed nor deleted with old entries.
type Mark struct {
	Kind    string
	Subject string // tells marks of one kind apart; optional
}

// IsEntry is the condition that a row of the table is not a mark.
const IsEntry = "id NOT LIKE '!%'"

// The marks that say how the tables are used.
var (
	// PlainMiddlewares is set when a plain middleware is created, and cleared when the plugin starts.
	PlainMiddlewares = Mark{Kind: "plain middlewares"}

	// SeparateLedger is set when a ledger keeps its effects in another database.
	SeparateLedger = Mark{Kind: "separate ledger"}
)

// id sorts before those of entries, so earlier releases list a mark last.
func (m Mark) id() string {
	subject := sha256.Sum256([]byte(m.Subject))
	return fmt.Sprintf("!%s %x", m.Kind, subject[:16])
}

// Set stores the mark with a value, unless it is set already.
func (m Mark) Set(ctx context.Context, db *sqldb.Database, value string) error {
	insert := "INSERT INTO {actions} (id, acted_at, person, action, selection, messages, note) VALUES (?, " +
		db.Dialect.Now() + ", '', ?, ?, 0, '')"
	return db.Write(ctx, db.Upsert(insert, "id", "messages = old.messages", ""), m.id(), m.Kind, value)
}

// Get returns the mark's value, and whether it is set.
func (m Mark) Get(ctx context.Context, db *sqldb.Database) (value string, isSet bool, err error) {
	err = db.QueryRowContext(ctx, db.Bind("SELECT selection FROM {actions} WHERE id = ?"), m.id()).Scan(&value)
	if errors.Is(err, sql.ErrNoRows) {
		return "", false, nil
	}
	return value, err == nil, err
}

// Clear removes the mark if it has that value.
func (m Mark) Clear(ctx context.Context, db *sqldb.Database, value string) error {
	return db.Write(ctx, "DELETE FROM {actions} WHERE id = ? AND selection = ?", m.id(), value)
}

// Replace changes the mark's value, and reports whether it had the old one.
func (m Mark) Replace(ctx context.Context, tx Tx, old, value string) (bool, error) {
	rows, err := tx.Count(ctx, "UPDATE {actions} SET selection = ? WHERE id = ? AND selection = ?", value, m.id(), old)
	return rows == 1, err
}

// Remove is [Mark.Clear] within a transaction.
func (m Mark) Remove(ctx context.Context, tx Tx, value string) error {
	return tx.Write(ctx, "DELETE FROM {actions} WHERE id = ? AND selection = ?", m.id(), value)
}

// Marks returns the values of all marks of a kind.
func Marks(ctx context.Context, db *sqldb.Database, kind string) ([]string, error) {
	rows, err := db.QueryContext(ctx, db.Bind("SELECT selection FROM {actions} WHERE id < '0' AND action = ? ORDER BY id"), kind)
	return sqldb.Column[string](rows, err)
}
