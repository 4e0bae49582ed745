//go:build before_format6

package shop

// This is api.go for the releases that write formats 2 to 5.

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type PluginOption = middleware.Option

func AnyOrder() []PluginOption { return nil }

func Now(store *deduplicator.Store) string { return store.Database().Dialect.Now() }

func bind(store *deduplicator.Store, query string) string { return store.Database().Bind(query) }

func newLedger(ctx context.Context, store *deduplicator.Store, db *sql.DB) (*ledger.Ledger, error) {
	return ledger.New(ctx, store, db)
}
