package idempotent_test

import (
	"context"
	"database/sql"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// A payment is delivered twice, and is credited once.
func Example() {
	ctx := context.Background()
	db := must(sql.Open("sqlite", ":memory:"))
	db.SetMaxOpenConns(1) // Each connection would have its own database.
	defer func() { _ = db.Close() }()
	must(db.ExecContext(ctx, "CREATE TABLE account (balance integer); INSERT INTO account VALUES (0)"))

	router := message.NewDefaultRouter(watermill.NopLogger{})
	store := must(deduplicator.Open(ctx, db))
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, broker, "payments.bank.poison")),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))),
	)

	router.AddConsumerHandler("bank-account", "payments", broker, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.ExecContext(msg.Context(), "UPDATE account SET balance = balance + ?", string(msg.Payload))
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
		payment := message.NewMessage(watermill.NewUUID(), []byte("100"))
		payment.Metadata.Set("event_id", id)
		if err := broker.Publish("payments", payment); err != nil {
			log.Fatal(err)
		}
		var balance int
		if err := db.QueryRowContext(ctx, "SELECT balance FROM account").Scan(&balance); err != nil {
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
