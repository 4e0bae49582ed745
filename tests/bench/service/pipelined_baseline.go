//go:build baseline

package main

import (
	"database/sql"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func openPipelined(*pgx.ConnConfig) *sql.DB { panic("the baseline has no pipelining connector") }

func chained() middleware.PluginOption { panic("the baseline cannot chain transactions") }
