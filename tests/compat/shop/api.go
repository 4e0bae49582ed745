//go:build !released

package shop

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// PluginOption is the type of the plugin's options.
type PluginOption = middleware.PluginOption

// AnyOrder returns the options of a plugin that keeps no order.
func AnyOrder() []PluginOption { return []PluginOption{middleware.AnyOrder()} }

// Now returns the database's expression for the current time.
func Now(store *deduplicator.Store) string { return core.StoreOf(store).Database().Dialect.Now() }

func bind(store *deduplicator.Store, query string) string {
	return core.StoreOf(store).Database().Bind(query)
}

func newLedger(ctx context.Context, store *deduplicator.Store, db *sql.DB) (*ledger.Ledger, error) {
	return ledger.New(ctx, store, db, "")
}
