package recipes

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var firstStart = time.Date(2026, 12, 17, 0, 0, 0, 0, time.UTC) // Set this to the day of your first deployment.

// addBalances builds a read model from the history of a topic. The subscriber's consumer group is its own.
func addBalances(
	ctx context.Context, db *sql.DB, router *message.Router, publisher message.Publisher, subscriber message.Subscriber,
) error {
	const name = "balances_v1"
	store, err := deduplicator.Open(ctx, db,
		deduplicator.Retention(7*24*time.Hour), deduplicator.ReadHistory(name, firstStart))
	if err != nil {
		return err
	}
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "deposits.balances.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("account"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddPlugin(middleware.DeleteOldKeys(store))
	router.AddConsumerHandler(name, "deposits", subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), `
			INSERT INTO balances_v1 AS b (account, cents) VALUES ($1, $2)
			ON CONFLICT (account) DO UPDATE SET cents = b.cents + excluded.cents`,
			msg.Metadata.Get("account"), msg.Metadata.Get("cents"))
		return err
	})
	return nil
}
