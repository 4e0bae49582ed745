package deduplicator_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

func ExampleOutboxContext() {
	type tenantKey struct{}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	// This decorator needs the tenant in the message's context.
	publisher, err := message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		fmt.Println("publishing for", msg.Context().Value(tenantKey{}))
		stop()
	})(gochannel.NewGoChannel(gochannel.Config{}, nil))
	if err != nil {
		log.Fatal(err)
	}

	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxContext(
		func(ctx context.Context, metadata message.Metadata) {
			if tenant, ok := ctx.Value(tenantKey{}).(string); ok {
				metadata.Set("tenant", tenant)
			}
		},
		func(ctx context.Context, metadata message.Metadata) context.Context {
			return context.WithValue(ctx, tenantKey{}, metadata.Get("tenant"))
		},
	))

	request := context.WithValue(ctx, tenantKey{}, "acme")
	tx, err := db.BeginTx(request, nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := outbox.Publish(request, tx, "orders", message.NewMessage(watermill.NewUUID(), nil)); err != nil {
		log.Fatal(err)
	}
	if err := tx.Commit(); err != nil {
		log.Fatal(err)
	}
	if err := outbox.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: publishing for acme
}

func ExampleCancelScheduled() {
	ctx := context.Background()
	db, remove := noOrders() // *sql.DB
	defer remove()
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		log.Fatal(err)
	}
	outbox := deduplicator.NewOutbox(store, gochannel.NewGoChannel(gochannel.Config{}, nil))
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		log.Fatal(err)
	}

	inAnHour := delay.WithContext(ctx, delay.For(time.Hour))
	if err := outbox.Publish(inAnHour, tx, "timeouts", message.NewMessage("timeout-7", nil)); err != nil {
		log.Fatal(err)
	}
	for range 2 { // Usually in a later transaction, such as that of the payment.
		inTime, err := deduplicator.CancelScheduled(ctx, store, tx, "timeout-7")
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("in time:", inTime)
	}
	if err := tx.Commit(); err != nil {
		log.Fatal(err)
	}
	// Output:
	// in time: true
	// in time: false
}
