package deduplicator_test

import (
	"context"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill"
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
