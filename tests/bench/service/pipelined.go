//go:build !baseline

package main

import (
	"database/sql"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func openPipelined(config *pgx.ConnConfig) *sql.DB { return pgxstore.OpenDB(*config) }

func chained() middleware.PluginOption { return middleware.ChainTransactions() }
