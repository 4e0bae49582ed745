// This program is compiled with the files of the released recipe. It takes "list", "requeue UUID" or "requeue --all".
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func main() {
	if err := run(context.Background(), os.Getenv("BROKER_URL"), os.Getenv("POISONED_TOPIC"), os.Getenv("POISONED_GROUP")); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, url, topic, group string) error {
	var queue Queue = RabbitMQ{URL: url, Name: cmp.Or(os.Getenv("RECIPE_QUEUE"), topic+"."+group)}
	if brokers, isKafka := strings.CutPrefix(url, "kafka://"); isKafka {
		queue = Kafka{Brokers: strings.Split(brokers, ","), Topic: topic, Group: group + "-requeue"}
	}
	if os.Args[1] == "list" {
		messages, err := List(ctx, queue)
		for _, msg := range messages {
			fmt.Print(msg.UUID)
		}
		return err
	}
	publisher, _, err := broker.Open(url, broker.Config{Key: ordering.FromMetadata("order_id")}, nil)
	if err != nil {
		return err
	}
	defer publisher.Close()
	count, err := Requeue(ctx, queue, publisher, func(msg *message.Message) bool { return os.Args[2] == "--all" || os.Args[2] == msg.UUID })
	fmt.Printf("Requeued %d dead letters\n", count)
	return err
}
