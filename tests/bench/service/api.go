//go:build !released

package main

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// This file has what may differ from the last release's API.

type (
	pluginOption        = middleware.PluginOption
	deduplicationOption = middleware.DeduplicationOption
	observerOption      = middleware.ObserverOption
)

func anyOrder() pluginOption { return middleware.AnyOrder() }

func newLedger(store *deduplicator.Store, db *sql.DB) (*ledger.Ledger, error) {
	return ledger.New(context.Background(), store, db, "")
}
