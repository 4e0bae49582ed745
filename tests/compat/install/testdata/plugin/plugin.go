package main

import (
	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var (
	_ = deduplicator.Open
	_ = middleware.Deduplicate
)
