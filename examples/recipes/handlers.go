package recipes

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

type reservations struct{ db *sql.DB } // an ordinary repository

func (r reservations) add(ctx context.Context, item string) error {
	_, err := r.db.ExecContext(ctx, "INSERT INTO reservations VALUES ($1)", item)
	return err
}

func newHandler(pool *sql.DB) message.NoPublishHandlerFunc {
	repository := reservations{db: middleware.JoinDB(pool)}
	return func(msg *message.Message) error {
		return repository.add(msg.Context(), string(msg.Payload))
	}
}

func reserve(msg *message.Message) error {
	ctx := msg.Context()
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO reservations VALUES ($1)", string(msg.Payload))
	return err
}

// reserveAlone never shares its transaction with other messages, even under the plugin's middleware.Groups.
func reserveAlone(msg *message.Message) error {
	if err := deduplicator.Alone(msg.Context()); err != nil {
		return err // The handler is called again, alone.
	}
	return reserve(msg)
}

// addSharedTx replaces a service's own transaction middleware.
func addSharedTx(
	router *message.Router, store *deduplicator.Store, publisher message.Publisher, subscriber message.Subscriber,
) {
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.InTransaction(shareTx))),
	)
}

type txKey struct{} // the key that your repositories already use

func shareTx(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		msg.SetContext(context.WithValue(ctx, txKey{}, middleware.Tx(ctx)))
		return next(msg)
	}
}

// recordInOwnInbox keeps a service's own table of keys up to date, while instances without the library still run.
func recordInOwnInbox(ctx context.Context, key string) error {
	// This is your own table, so open the store with deduplicator.Prefix("inbox_").
	result, err := middleware.Tx(ctx).ExecContext(ctx,
		"INSERT INTO processed_messages (consumer_name, message_key) VALUES ('stock', $1) ON CONFLICT DO NOTHING", key)
	if err := ordering.RequireApplied(result, err); err != nil {
		return err // ordering.ErrStale if an old instance has processed it: acked without effect
	}
	return nil
}
