package broker_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func ExampleOpen() {
	logger := watermill.NewSlogLogger(nil)
	publisher, subscriber, err := broker.Open(os.Getenv("BROKER_URL"), broker.Config{
		Group:  "billing",
		Key:    ordering.FromMetadata("order_id"),
		Topics: map[string][]string{"invoices": {"mail"}}, // The mail service may be deployed later.
	}, logger)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(logger)
	router.AddHandler("billing", "orders", subscriber, "invoices", publisher, message.PassthroughHandler)
	if err := router.Run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func ExampleOpen_invalidURL() {
	_, _, err := broker.Open("kafka://app:secret@localhost?tls=maybe", broker.Config{}, nil)
	fmt.Println(err)
	// Output: ordering: invalid option: broker: URL parameter tls is "maybe": use true or false
}
