package ledger

import (
	"context"
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
)

// markIfSeparate tells the store if the ledger is in another database. Held rename-handler cannot see the effects there,
// and must then assume that any held message has one.
func (l *Ledger) markIfSeparate(ctx context.Context) error {
	if l.db == l.store {
		return nil
	}
	// Two pools can reach one database by different addresses, so only a write tells.
	probe := audit.Mark{Kind: "ledger probe", Subject: newToken()}
	if err := probe.Set(ctx, l.db, ""); err != nil {
		return err
	}
	_, isShared, err := probe.Get(ctx, l.store)
	err = errors.Join(err, probe.Clear(ctx, l.db, ""))
	if err != nil || isShared {
		return err
	}
	if _, isSet, err := audit.SeparateLedger.Get(ctx, l.store); err != nil || isSet {
		return err // On SQLite a write would wait for running handlers.
	}
	return audit.SeparateLedger.Set(ctx, l.store, "")
}
