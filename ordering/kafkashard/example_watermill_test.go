package kafkashard_test

import (
	"context"
	"fmt"
	"log"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// The config is the one that the service passed to kafka.NewPublisher. The example needs a broker.
func ExampleNewWatermillPublisher() {
	config := kafka.PublisherConfig{Brokers: []string{"localhost:9092"}, Marshaler: kafka.DefaultMarshaler{}}
	publisher, err := kafkashard.NewWatermillPublisher(config, ordering.FromMetadata("order_id"), nil)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = publisher.Close() }()

	msg := message.NewMessage(watermill.NewUUID(), []byte(`{"ID": "order-17", "Status": "paid"}`))
	msg.Metadata.Set("event_id", msg.UUID)   // Keep it when you resend the event.
	msg.Metadata.Set("version", "2")         // for stale rejection
	msg.Metadata.Set("order_id", "order-17") // It becomes the record key.
	fmt.Println(publisher.Publish("orders", msg))
}

// The config is the one that the service passed to kafka.NewSubscriber. The subscriber connects when a Router runs it.
func ExampleNewWatermillSubscriber() {
	settings := kafka.DefaultSaramaSubscriberConfig()
	settings.Consumer.Offsets.Initial = sarama.OffsetOldest
	config := kafka.SubscriberConfig{
		Brokers: []string{"localhost:9092"}, ConsumerGroup: "shop",
		Unmarshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: settings,
	}
	subscriber, err := kafkashard.NewWatermillSubscriber(config, kafkashard.WatermillOptions{}, nil)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = subscriber.Close() }()

	fmt.Println(subscriber.Ready(context.Background()))
	// Output: no topic is subscribed: the router does not run
}
