//go:build !nojoindb

package main

import (
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func joinDB(pool *sql.DB) *sql.DB { return middleware.JoinDB(pool) }
