//go:build !release_6722ff1

package main

import (
	"context"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

// populateLaterTables fills the tables of schema step 2: it links an entity to a blocked partition key, and pauses a
// handler.
func populateLaterTables(ctx context.Context, s *shop.Shop) {
	check(s.Deliver(shop.Stock,
		shop.Event{Name: "encoded-1", Fault: shop.Undecodable, PartitionKey: "blocked"},
		shop.Event{Name: "linked-1", PartitionKey: "blocked"}))
	check(operate.ChangeHandler(ctx, s.Store, operate.Pause, shop.Audit, "operator", "during the upgrade"))
}
