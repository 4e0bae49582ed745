//go:build !nojoinpool

package main

import (
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
)

func joinPool(pool *pgxpool.Pool) pgxHandle { return pgxstore.JoinPool(pool) }
