package txscope

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
)

var (
	// ErrNoTx is middleware.ErrNoTx.
	ErrNoTx = errors.New("the context has no transaction")

	// ErrIsolation is middleware.ErrIsolation.
	ErrIsolation error = isolationError{}
)

type isolationError struct{}

func (isolationError) Error() string {
	return "the transaction does not have the required isolation level"
}

// Permanent is true because only a deploy changes the level.
func (isolationError) Permanent() bool { return true }

// PostgresIsolation is the query for the level of the running transaction.
const PostgresIsolation = "SELECT current_setting('transaction_isolation')"

// ParseIsolation returns one of the four standard levels by its name in SQL, and [sql.LevelDefault] for anything else.
func ParseIsolation(name string) sql.IsolationLevel {
	for _, level := range []sql.IsolationLevel{
		sql.LevelReadUncommitted, sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable,
	} {
		if strings.EqualFold(name, level.String()) {
			return level
		}
	}
	return sql.LevelDefault
}

// Isolation is the level of a transaction, and who has chosen it.
type Isolation struct {
	Level   sql.IsolationLevel
	OfStore bool
}

// Require returns [ErrIsolation] if the level is weaker than required.
func (i Isolation) Require(required sql.IsolationLevel) error {
	if required == sql.LevelSnapshot { // That is how pgx spells PostgreSQL's repeatable read.
		required = sql.LevelRepeatableRead
	}
	if i.Level >= required {
		return nil
	}
	remedy := "begin it at that level"
	if i.OfStore {
		remedy = "give the handler a store with deduplicator.Isolation at that level"
	}
	return fmt.Errorf("%w: it is at %v, and %v is required: %s", ErrIsolation, i.Level, required, remedy)
}
