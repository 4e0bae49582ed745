// Library is the program ../byhand with the plain middlewares. docs/start/choosing.md compares the two.
// It reads the Kafka topic in TOPIC, whose record key is the order. That topic and TOPIC.poison must exist.
//
//	CREATE TABLE statuses (number serial PRIMARY KEY, order_id text, status text CHECK (status <> ''));
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(os.Getenv("POSTGRES_DSN"))))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store := must(deduplicator.Open(ctx, db, deduplicator.MinimalTables()))

	brokers, topic := []string{os.Getenv("KAFKA_BROKER")}, os.Getenv("TOPIC")
	settings := kafka.DefaultSaramaSyncPublisherConfig()
	settings.Producer.RequiredAcks, settings.Consumer.Offsets.Initial = sarama.WaitForAll, sarama.OffsetOldest
	publisher := must(kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: brokers, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: settings,
	}, logger))
	subscriber := must(kafka.NewSubscriber(kafka.SubscriberConfig{
		Brokers: brokers, Unmarshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: settings, ConsumerGroup: topic,
	}, logger))

	order := ordering.FromMetadata("order_id")
	rejectStale := middleware.RejectStale(order, ordering.VersionFromMetadata("version"))
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, nil, topic+".poison")), // nil: the poison topic exists
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(order)),
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), rejectStale)),
	)
	router.AddConsumerHandler("statuses", topic, subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO statuses (order_id, status) VALUES ($1, $2)", msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	})
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
