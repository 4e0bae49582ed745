// This service is compiled against an earlier release. Watermill's PoisonQueue takes its first three messages, and it ends.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(url, group string) (message.Publisher, message.Subscriber) {
	logger := watermill.NopLogger{}
	if brokers, isKafka := strings.CutPrefix(url, "kafka://"); isKafka {
		config := kafkashard.Config{Brokers: strings.Split(brokers, ","), Group: group}
		return must(kafkashard.NewPublisher(config, logger)), must(kafkashard.NewSubscriber(config, logger))
	}
	config := amqpshard.Config{URLs: []string{url}, Group: group, Shards: 2}
	return must(amqpshard.NewPublisher(config, logger)), must(amqpshard.NewSubscriber(config, logger))
}

func main() {
	publisher, subscriber := connect(os.Getenv("BROKER_URL"), os.Getenv("POISONED_GROUP"))
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(must(middleware.PoisonQueue(publisher, os.Getenv("POISONED_TOPIC"))))
	router.AddConsumerHandler("reserve", os.Args[1], subscriber, func(msg *message.Message) error {
		if msg.UUID == "3" {
			go func() {
				<-msg.Acked()
				_ = subscriber.Close()
				os.Exit(0)
			}()
		}
		return errors.New("broken")
	})
	must(0, router.Run(context.Background()))
	select {}
}
