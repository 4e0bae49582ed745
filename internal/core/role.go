package core

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Restore gives the transaction the store's permissions back after a handler's SET LOCAL ROLE.
func (tx *Tx) Restore(ctx context.Context) error {
	if tx.store.db.Dialect != sqldb.PostgreSQL {
		return nil
	}
	_, err := tx.ExecContext(ctx, "SELECT set_config('role', $1, true)", tx.store.server.role)
	return err
}
