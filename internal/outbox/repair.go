package outbox

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
)

// What operators do with outputs.

// Refused names an output that its publisher has refused.
type Refused struct {
	Number int64

	// StoredAt tells it from another output that has got its number after a failover. It is [sqldb.Dialect.Epoch] of the
	// column stored_at, or 0 for any.
	StoredAt int64
}

// Retry makes the output due now. It returns 1, or 0 if there is no such output.
func (r Refused) Retry(ctx context.Context, tx audit.Tx) (int, error) {
	return r.change(ctx, tx, "UPDATE {output_messages} SET due_at = "+tx.DB.Dialect.FromNow(0))
}

// Skip deletes the output. It returns 1, or 0 if there is no such output.
func (r Refused) Skip(ctx context.Context, tx audit.Tx) (int, error) {
	return r.change(ctx, tx, "DELETE FROM {output_messages}")
}

func (r Refused) change(ctx context.Context, tx audit.Tx, statement string) (int, error) {
	statement += " WHERE number = ? AND attempts > 0"
	if r.StoredAt == 0 {
		return tx.Count(ctx, statement, r.Number)
	}
	return tx.Count(ctx, statement+" AND "+tx.DB.Dialect.Epoch("stored_at")+" = ?", r.Number, r.StoredAt)
}
