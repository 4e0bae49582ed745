package heldstore

import (
	"database/sql"
	"errors"
	"math"
)

// ErrChanged says that a held message has been retried or replaced since it was read. Nothing is durable.
var ErrChanged = errors.New("deduplicator: the held message has been changed by somebody else")

// whereHeld selects the row of a held message. Each retry and replacement raises attempts, so that is its version.
const whereHeld = " WHERE id = ? AND attempts BETWEEN ? AND ?"

// whereArgs appends the arguments of whereHeld to those of the statement before it.
func (h Message) whereArgs(args ...any) []any {
	if h.IfUnchanged {
		return append(args, h.ID, h.Attempts, h.Attempts)
	}
	return append(args, h.ID, math.MinInt32, math.MaxInt32)
}

// requireRow returns [ErrChanged] if a statement has changed no row.
func requireRow(result sql.Result, err error) error {
	changed, err := changedRow(result, err)
	if err == nil && !changed {
		return ErrChanged
	}
	return err
}
