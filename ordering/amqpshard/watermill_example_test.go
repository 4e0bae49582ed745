package amqpshard_test

import (
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

// This publisher is for the queues of NewWatermillSubscriber. Start that subscriber first, because RabbitMQ drops a
// message that no queue receives. For the README's service, use the publisher of broker.Open instead.
func ExampleNewWatermillPublisher() {
	config := amqp.NewDurablePubSubConfig(os.Getenv("AMQP_URL"), nil)
	config.Publish.ConfirmDelivery = true

	publisher, err := amqpshard.NewWatermillPublisher(config, ordering.FromMetadata("order_id"), nil)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = publisher.Close() }()
}

func ExampleNewWatermillSubscriber() {
	config := amqp.NewDurablePubSubConfig(os.Getenv("AMQP_URL"), amqp.GenerateQueueNameTopicNameWithSuffix("stock"))

	subscriber, err := amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = subscriber.Close() }()
}

// The sharded configuration is for both NewWatermillPublisher and NewWatermillSubscriber.
func ExampleWithConsistentHash() {
	config := amqp.NewDurablePubSubConfig("amqp://rabbitmq", amqp.GenerateQueueNameTopicNameWithSuffix("stock"))
	config = amqpshard.WithConsistentHash(config, "stock", 8)

	fmt.Println(config.Exchange.GenerateName("orders"), config.Queue.Arguments["x-queue-type"])
	// Output: orders quorum
}
