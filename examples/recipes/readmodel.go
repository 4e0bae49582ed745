package recipes

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// addBalances builds a read model from the history of a topic. The subscriber's consumer group is its own.
func addBalances(
	ctx context.Context, db *sql.DB, router *message.Router, publisher message.Publisher, subscriber message.Subscriber,
) error {
	// CREATE TABLE balances_v1 (account text PRIMARY KEY, cents bigint NOT NULL);
	const name = "balances_v1"
	firstStart, err := time.Parse(time.DateOnly, os.Getenv("BALANCES_V1_FIRST_START"))
	if err != nil {
		return fmt.Errorf("set BALANCES_V1_FIRST_START to the day of the first deployment: %w", err)
	}
	store, err := deduplicator.Open(ctx, db,
		deduplicator.Retention(7*24*time.Hour), deduplicator.ReadHistory(name, firstStart))
	if err != nil {
		return err
	}
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "deposits.balances.poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)
	router.AddPlugin(middleware.DeleteOldKeys(store))
	router.AddConsumerHandler(name, "deposits", subscriber, func(msg *message.Message) error {
		var deposit struct {
			OrderID, Account string
			Cents            int64
		}
		if err := json.Unmarshal(msg.Payload, &deposit); err != nil {
			return middleware.Permanent(err)
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), `
			INSERT INTO balances_v1 AS b (account, cents) VALUES ($1, $2)
			ON CONFLICT (account) DO UPDATE SET cents = b.cents + excluded.cents`,
			deposit.Account, deposit.Cents)
		return err
	})
	return nil
}
