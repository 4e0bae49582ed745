//go:build release_6722ff1

package main

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

// populateLaterTables does nothing, because this release has only the tables of schema step 1.
func populateLaterTables(context.Context, *shop.Shop) {}
