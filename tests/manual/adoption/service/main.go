// Service protects two handlers with the middlewares, on watermill-amqp v2's configs and a pgxpool. Each of its two
// tables, reservations and audit, has one text column.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func main() {
	ctx, url, logger := context.Background(), os.Getenv("BROKER_URL"), watermill.NewSlogLogger(nil)

	poolConfig := must(pgxpool.ParseConfig(os.Getenv("POSTGRES_DSN")))
	poolConfig.MaxConns = 20 // Each running handler needs a connection.
	pool := must(pgxpool.NewWithConfig(ctx, poolConfig))
	defer pool.Close()

	// This replaces amqp.NewPublisher, which can lose a dead letter.
	publisher := must(amqpshard.NewWatermillPublisher(amqp.NewDurablePubSubConfig(url, nil), partitionKey, logger))

	router := newRouter(ctx, pool, publisher, subscribers(url, logger), serveMetrics())
	router.AddPlugin(plugin.SignalsHandler)
	if err := errors.Join(router.Run(ctx), publisher.Close()); err != nil {
		log.Fatal(err)
	}
}

// subscribers read your existing queues. They replace amqp.NewSubscriber, which can lose the running event at a restart.
func subscribers(url string, logger watermill.LoggerAdapter) func(suffix string) message.Subscriber {
	return func(suffix string) message.Subscriber {
		config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix(suffix))
		config.Consume.Exclusive = true // Other programs can still declare the queue.
		return must(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, logger))
	}
}

// newRouter needs no NewPartitioning, because each handler runs one message at a time.
func newRouter(
	ctx context.Context, pool *pgxpool.Pool,
	publisher message.Publisher, subscriberOf func(suffix string) message.Subscriber, meters *metric.MeterProvider,
) *message.Router {
	store := must(pgxstore.Open(ctx, pool)) // It creates the library's tables.
	s := stock{db: pgxstore.JoinPool(pool)} // instead of the pool
	eventID, report := deduplicator.FromMetadata("event_id"), telemetry.Report(meters, nil)
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))

	// Only a subscriber that a handler reads counts the dead letters for the metrics.
	subscriber := subscriberOf("reserve")

	outbox := deduplicator.NewOutbox(store, publisher) // if handlers publish or return messages
	router.AddPlugin(outbox.Plugin)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, "orders.stock.poison", report)),
		watermillmw.Timeout(30*time.Second),
		// Your own middlewares go here.
		must(middleware.NewDeduplication(store, eventID, middleware.Outbox(outbox), report)),
	)
	router.AddHandler("stock-reserve", "orders", subscriber, "orders.reserved", publisher, s.reserve)
	router.AddConsumerHandler("stock-audit", "orders", subscriberOf("audit"), s.audit)
	return router
}

// partitionKey returns the entity of an output or a dead letter. Those without an entity share one key.
func partitionKey(msg *message.Message) (string, error) {
	return cmp.Or(msg.Metadata.Get("order_id"), "stock"), nil
}

// serveMetrics returns a provider whose metrics Prometheus can read at METRICS_ADDRESS.
func serveMetrics() *metric.MeterProvider {
	server := &http.Server{
		Addr: cmp.Or(os.Getenv("METRICS_ADDRESS"), "127.0.0.1:2112"), Handler: promhttp.Handler(), ReadTimeout: time.Minute,
	}
	go func() { log.Fatal(server.ListenAndServe()) }()
	return metric.NewMeterProvider(metric.WithReader(must(prometheus.New())))
}

// stock's statements run in the message's transaction, because they get the message's context.
type stock struct{ db *pgxstore.Pool }

func (s stock) reserve(msg *message.Message) ([]*message.Message, error) {
	if _, err := s.db.Exec(msg.Context(), "INSERT INTO reservations VALUES ($1)", string(msg.Payload)); err != nil {
		return nil, err
	}
	reserved := message.NewMessage(ledger.KeyFor(msg.Context(), "reserved"), msg.Payload) // a stable id
	reserved.Metadata.Set("event_id", reserved.UUID)
	reserved.Metadata.Set("order_id", msg.Metadata.Get("order_id"))
	return []*message.Message{reserved}, nil
}

func (s stock) audit(msg *message.Message) error {
	_, err := s.db.Exec(msg.Context(), "INSERT INTO audit VALUES ($1)", string(msg.Payload))
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
