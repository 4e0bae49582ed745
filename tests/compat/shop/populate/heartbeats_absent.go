//go:build !before_format6

package main

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

// populateOldHeartbeats does nothing, because this release never writes handler_instances.
func populateOldHeartbeats(context.Context, *shop.Shop, *sql.DB) {}
