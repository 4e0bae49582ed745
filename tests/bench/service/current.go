//go:build !baseline

package main

import "github.com/watermillidempotent/watermill-idempotent/middleware"

var (
	concurrency = middleware.Concurrency
	batch       = middleware.Batch
)
