package outbox

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Identity names a stored output for an operator's action. See [rowID] for why its number does not suffice.
type Identity struct {
	Number int64
	Stamp  int64 // When it was stored, in microseconds since 1970.
}

// IdentityColumns selects the fields of an [Identity] from the row with the alias o.
func IdentityColumns(dialect sqldb.Dialect) string { return "o.number, " + stampOf(dialect, "o") }

// RetryAll makes outputs due now, and returns how many of them still exist. They must have been refused before: a new
// output may be reserved for the process that has stored it.
func RetryAll(ctx context.Context, tx audit.Tx, outputs []Identity) (int, error) {
	return changeAll(ctx, tx, outputs, "due_at = "+tx.DB.Dialect.FromNow(0))
}

// SkipAll deletes outputs, and returns how many of them still existed. A publish that has begun is not called back.
func SkipAll(ctx context.Context, tx audit.Tx, outputs []Identity) (int, error) {
	return changeAll(ctx, tx, outputs, "")
}

func changeAll(ctx context.Context, tx audit.Tx, outputs []Identity, set string) (int, error) {
	ids := make([]rowID, len(outputs))
	for i, out := range outputs {
		ids[i] = rowID{number: out.Number, stamp: out.Stamp}
	}
	return tx.Count(ctx, changeRows(tx.DB.Dialect, set), idArguments(tx.DB.Dialect, ids)...)
}
