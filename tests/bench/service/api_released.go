//go:build released

package main

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// This is api.go for the last release, which ignores a nil option.

type (
	pluginOption        = middleware.Option
	deduplicationOption = middleware.Option
	observerOption      = middleware.Option
)

func anyOrder() pluginOption { return nil }

func newLedger(store *deduplicator.Store, db *sql.DB) (*ledger.Ledger, error) {
	return ledger.New(context.Background(), store, db)
}
