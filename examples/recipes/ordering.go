package recipes

import (
	"context"
	"database/sql"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

func addSequence(router *message.Router, store *deduplicator.Store, key deduplicator.KeyFunc) {
	order, number := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("number")
	router.AddPlugin(middleware.Deduplicate(store, key, middleware.Sequence(order, number)))
}

func addStaleRejection(router *message.Router, store *deduplicator.Store, key deduplicator.KeyFunc) {
	order, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")
	router.AddPlugin(middleware.Deduplicate(store, key, middleware.RejectStale(order, version)))
}

// versionWithDeletes places a delete after the state whose version it repeats.
func versionWithDeletes(msg *message.Message) (int64, error) {
	version, err := ordering.ParseVersion(msg.Metadata.Get("version"))
	if msg.Metadata.Get("type") == "deleted" {
		return 2*version + 1, err
	}
	return 2 * version, err
}

// forgetOrder deletes an order's version, once none of its events can arrive any more.
func forgetOrder(ctx context.Context, store *deduplicator.Store, orderID string) error {
	err := deduplicator.ForgetEntity(ctx, store, "update_order", orderID)
	return err
}

// setStatus rejects stale events by a version in the service's own table.
func setStatus(ctx context.Context, id, status string, version int64) error {
	return ordering.RequireApplied(middleware.Tx(ctx).ExecContext(ctx,
		"UPDATE orders SET status = $2, version = $3 WHERE id = $1 AND version < $3", id, status, version))
}

// setStatusInEventGroup is for a handler of a cqrs event group, whose other handlers must keep their effects.
func setStatusInEventGroup(ctx context.Context, id, status string, version int64) error {
	err := ordering.RequireApplied(middleware.Tx(ctx).ExecContext(ctx,
		"UPDATE orders SET version = $2 WHERE id = $1 AND version < $2", id, version))
	if errors.Is(err, ordering.ErrStale) {
		return nil // Skip only this handler's writes.
	}
	if err != nil {
		return err
	}
	_, err = middleware.Tx(ctx).ExecContext(ctx, "UPDATE orders SET status = $2 WHERE id = $1", id, status)
	return err
}

// addStaleRejectionPerEventType keeps cqrs events of one type from making those of another stale.
func addStaleRejectionPerEventType(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	orderAndType := deduplicator.FromParts(deduplicator.FromJSON("Order"), deduplicator.FromMetadata("name"))
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID())),
		must(middleware.NewStaleRejection(store, orderAndType, ordering.VersionFromJSON("Version"))),
	)
}

// addNumberedProducer returns a publisher that numbers its messages, and has the router's handlers check the numbers.
func addNumberedProducer(
	ctx context.Context, router *message.Router, store *deduplicator.Store,
	publisher message.Publisher, subscriber message.Subscriber,
) (*producer.Producer, message.Publisher, error) {
	shop, err := producer.New(ctx, store, "shop-1")
	if err != nil {
		return nil, nil, err
	}
	numbered := shop.Publisher(publisher, ordering.FromMetadata("order_id"))

	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.RejectReplayed())),
	)
	return shop, numbered, nil
}

func storeNumbered(
	ctx context.Context, tx *sql.Tx, shop *producer.Producer, outbox *deduplicator.Outbox, msg *message.Message,
) error {
	if err := shop.Stamp(ctx, tx, msg); err != nil {
		return err
	}
	return outbox.Publish(ctx, tx, "orders", msg)
}
