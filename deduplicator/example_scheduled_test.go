package deduplicator_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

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
