package outbox

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
)

// What operators do with outputs.

// whereRefused selects an output that its publisher has refused.
const whereRefused = " WHERE number = ? AND attempts > 0"

// RetryRefused makes a refused output due now. It returns 1, or 0 if there is no such output.
func RetryRefused(ctx context.Context, tx audit.Tx, number int64) (int, error) {
	return tx.Count(ctx, "UPDATE {output_messages} SET due_at = "+tx.DB.Dialect.FromNow(0)+whereRefused, number)
}

// SkipRefused deletes a refused output. It returns 1, or 0 if there is no such output.
func SkipRefused(ctx context.Context, tx audit.Tx, number int64) (int, error) {
	return tx.Count(ctx, "DELETE FROM {output_messages}"+whereRefused, number)
}
