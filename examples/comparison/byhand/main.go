// Byhand drops duplicates and stale events without this library. docs/start/choosing.md compares it with ../library.
// It reads the Kafka topic in TOPIC, whose record key is the order. That topic and TOPIC.poison must exist.
//
//	CREATE TABLE statuses (number serial PRIMARY KEY, order_id text, status text CHECK (status <> ''));
package main

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	_ "github.com/jackc/pgx/v5/stdlib"
)

var errUnavailable = errors.New("the database is unavailable")

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := must(sql.Open("pgx", os.Getenv("POSTGRES_DSN")))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	must(db.ExecContext(ctx, `CREATE TABLE IF NOT EXISTS inbox (event_id text PRIMARY KEY);
		CREATE TABLE IF NOT EXISTS versions (order_id text PRIMARY KEY, version bigint NOT NULL)`))

	brokers, topic := []string{os.Getenv("KAFKA_BROKER")}, os.Getenv("TOPIC")
	settings := kafka.DefaultSaramaSyncPublisherConfig()
	settings.Producer.RequiredAcks, settings.Consumer.Offsets.Initial = sarama.WaitForAll, sarama.OffsetOldest
	publisher := must(kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: brokers, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: settings,
	}, logger))
	subscriber := must(kafka.NewSubscriber(kafka.SubscriberConfig{
		Brokers: brokers, Unmarshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: settings, ConsumerGroup: topic,
	}, logger))

	isPoison := func(err error) bool { return !errors.Is(err, context.Canceled) && !errors.Is(err, errUnavailable) }
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)
	router.AddMiddleware(
		must(watermillmw.PoisonQueueWithFilter(publisher, topic+".poison", isPoison)),
		watermillmw.Retry{MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3}.Middleware,
		watermillmw.Recoverer,
	)
	router.AddConsumerHandler("statuses", topic, subscriber, once(db, func(tx *sql.Tx, msg *message.Message) error {
		_, err := tx.ExecContext(msg.Context(),
			"INSERT INTO statuses (order_id, status) VALUES ($1, $2)", msg.Metadata.Get("order_id"), string(msg.Payload))
		return err
	}))
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

// once calls handle in a transaction, unless the event is a duplicate or stale. The lock on the version's row keeps two
// events of an order from running at once.
func once(db *sql.DB, handle func(*sql.Tx, *message.Message) error) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		ctx, id, order := msg.Context(), msg.Metadata.Get("event_id"), msg.Metadata.Get("order_id")
		version, err := strconv.ParseInt(msg.Metadata.Get("version"), 10, 64)
		if err != nil || id == "" || order == "" {
			return errors.New("the event needs an event_id, an order_id and a version")
		}
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return errors.Join(errUnavailable, err)
		}
		defer func() { _ = tx.Rollback() }()
		result, err := tx.ExecContext(ctx, "INSERT INTO inbox VALUES ($1) ON CONFLICT DO NOTHING", id)
		if err != nil || must(result.RowsAffected()) == 0 {
			return err
		}
		result, err = tx.ExecContext(ctx, `INSERT INTO versions VALUES ($1, $2)
			ON CONFLICT (order_id) DO UPDATE SET version = $2 WHERE versions.version < $2`, order, version)
		if err != nil || must(result.RowsAffected()) == 0 {
			return err
		}
		if err := handle(tx, msg); err != nil {
			return err
		}
		return tx.Commit()
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
