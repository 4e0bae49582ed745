//go:build released && !before_format6

package shop

// This is api.go for the releases that write format 6.

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type PluginOption = middleware.PluginOption

func AnyOrder() []PluginOption { return []PluginOption{middleware.AnyOrder()} }

func Now(store *deduplicator.Store) string { return core.StoreOf(store).Database().Dialect.Now() }

func bind(store *deduplicator.Store, query string) string {
	return core.StoreOf(store).Database().Bind(query)
}

func newLedger(ctx context.Context, store *deduplicator.Store, db *sql.DB) (*ledger.Ledger, error) {
	return ledger.New(ctx, store, db, "")
}
