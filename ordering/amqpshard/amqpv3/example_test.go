package amqpv3_test

import (
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
)

func ExampleConvert() {
	config := amqp.NewDurablePubSubConfig(os.Getenv("AMQP_URL"), amqp.GenerateQueueNameTopicNameWithSuffix("stock"))
	config.Consume.Qos.PrefetchCount = 100
	converted := amqpv3.Convert(config)
	converted = amqpshard.WithConsistentHash(converted, "stock", 8) // optional: shards, which all instances share

	subscriber, err := amqpshard.NewWatermillSubscriber(converted, amqpshard.WatermillOptions{}, nil)
	if err != nil {
		log.Fatal(err)
	}
	publisher, err := amqpshard.NewWatermillPublisher(converted, ordering.FromMetadata("order_id"), nil)
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _, _ = publisher.Close(), subscriber.Close() }()
}
