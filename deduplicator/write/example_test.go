package write_test

import (
	"context"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/write"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The tables are
//
//	CREATE TABLE orders (id text PRIMARY KEY, status text NOT NULL)
//	CREATE TABLE stock  (sku text PRIMARY KEY, qty bigint NOT NULL, version bigint NOT NULL)
var (
	orders = write.NewTable("orders", "id")
	stock  = write.NewTable("stock", "sku")
)

func Example() {
	// An order is paid once. Its events must come in order, through one topic and one handler: the plain middlewares
	// poison a payment that overtakes its order, and only the plugin retries until the order is there.
	_ = func(ctx context.Context, order string) error { // in a handler, with msg.Context()
		result, err := orders.Transition(ctx, middleware.Tx(ctx), write.Row{"id": order}, "status", "placed", "paid")
		if result == write.OtherState {
			return fmt.Errorf("order %s is not placed", order)
		}
		return err
	}

	// The newest count wins.
	_ = func(ctx context.Context, sku string, qty, version int64) error {
		_, err := stock.UpsertNewer(ctx, middleware.Tx(ctx), write.Row{"sku": sku, "qty": qty, "version": version}, "version")
		return err
	}
	// Output:
}
