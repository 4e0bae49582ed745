package ledger

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/internal/legacy"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// useLegacyKey switches to the idempotency key of commit 08c0709 if the effect is recorded only under that key: it is
// the one that the provider knows. No row is ever added under such a key, so all instances decide alike.
func (e *execution) useLegacyKey(ctx context.Context) error {
	if !e.legacyKeys {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statementLimit)
	defer cancel()
	const recorded = "EXISTS (SELECT 1 FROM {external_effects} WHERE idempotency_key = ?)"
	old := formatKey(legacy.EffectHash(e.id.handler, e.id.message, e.id.name))
	var onlyOld bool
	err := sqldb.Retry(ctx, statementLimit, func() error {
		return e.db.QueryRowContext(ctx, e.db.Bind("SELECT "+recorded+" AND NOT "+recorded), old, e.key).Scan(&onlyOld)
	})
	if onlyOld {
		e.key = old
	}
	return err
}
