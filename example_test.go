package idempotent_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A payment is delivered twice, and is credited once.
func Example() {
	ctx := context.Background()
	db := must(sql.Open("sqlite", ":memory:"))
	db.SetMaxOpenConns(1) // Each connection would have its own database.
	defer func() { _ = db.Close() }()
	must(db.ExecContext(ctx, "CREATE TABLE accounts (id text PRIMARY KEY, balance integer)"))

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	store := must(deduplicator.Open(ctx, db))
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "payments.bank.poison")),
		must(middleware.NewPartitioning(ordering.FromMetadata("account"), middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)

	router.AddConsumerHandler("bank-account", "payments", broker, func(msg *message.Message) error {
		var payment struct {
			Account string
			Amount  int
		}
		if err := json.Unmarshal(msg.Payload, &payment); err != nil {
			return middleware.Permanent(err)
		}
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.ExecContext(msg.Context(), `INSERT INTO accounts VALUES ($1, $2)
			ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + $2`, payment.Account, payment.Amount)
		return err
	})
	go func() {
		if err := router.Run(ctx); err != nil {
			log.Fatal(err)
		}
	}()
	<-router.Running()
	defer func() { _ = router.Close() }()

	for _, id := range []string{"payment-1", "payment-1", "payment-2"} {
		payment := message.NewMessage(watermill.NewUUID(), []byte(`{"Account": "7", "Amount": 100}`))
		payment.Metadata = message.Metadata{"event_id": id, "account": "7"}
		if err := broker.Publish("payments", payment); err != nil {
			log.Fatal(err)
		}
		var balance int
		if err := db.QueryRowContext(ctx, "SELECT balance FROM accounts").Scan(&balance); err != nil {
			log.Fatal(err)
		}
		fmt.Println(id, "leaves a balance of", balance)
	}
	// Output:
	// payment-1 leaves a balance of 100
	// payment-1 leaves a balance of 100
	// payment-2 leaves a balance of 200
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
