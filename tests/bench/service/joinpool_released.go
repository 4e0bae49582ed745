//go:build nojoinpool && !nofailurehandling

package main

import "github.com/jackc/pgx/v5/pgxpool"

func joinPool(*pgxpool.Pool) pgxHandle { panic("this release has no JoinPool") }
