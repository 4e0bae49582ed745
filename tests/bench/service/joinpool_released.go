//go:build nojoinpool

package main

import "github.com/jackc/pgx/v5/pgxpool"

func joinPool(*pgxpool.Pool) pgxHandle { panic("this release has no JoinPool") }
