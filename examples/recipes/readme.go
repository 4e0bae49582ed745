package recipes

import (
	"context"
	"database/sql"
	"log"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// addOrders is the README's sample. It keeps each order's newest status.
func addOrders(router *message.Router, db *sql.DB, publisher message.Publisher, subscriber message.Subscriber) {
	store := must(deduplicator.Open(context.Background(), db))
	eventID := deduplicator.FromMetadata("event_id")
	orderID, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, eventID)),
	)

	status := router.AddConsumerHandler("stock-status", "orders", subscriber, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.ExecContext(msg.Context(),
			"INSERT INTO orders (id, status) VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = $2",
			msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	})
	status.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version))) // only for events with the whole state
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
