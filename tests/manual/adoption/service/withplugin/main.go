// Withplugin protects two handlers with the plugin, on watermill-amqp v3's configs and a pgxpool. Each of its two tables,
// reservations and audit, has one text column.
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
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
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
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
)

func main() {
	ctx, url, logger := context.Background(), os.Getenv("BROKER_URL"), watermill.NewSlogLogger(nil)
	router, meters := message.NewDefaultRouter(logger), serveMetrics()

	poolConfig := must(pgxpool.ParseConfig(os.Getenv("POSTGRES_DSN")))
	poolConfig.MaxConns = 20 // Each running handler needs a connection.
	pool := must(pgxpool.NewWithConfig(ctx, poolConfig))
	defer pool.Close()

	config := amqp.NewDurablePubSubConfig(url, nil)
	publisher := must(amqpshard.NewWatermillPublisher(amqpv3.Convert(config), deduplicator.FromUUID(), logger))

	store := must(pgxstore.Open(ctx, pool)) // It creates the library's tables.
	db := pgxstore.JoinPool(pool)           // for your repositories, instead of the pool
	eventID, orderID := deduplicator.FromMetadata("event_id"), deduplicator.FromMetadata("order_id")
	report := telemetry.Report(meters, nil) // optional; meters is an OpenTelemetry MeterProvider
	router.AddPlugin(middleware.Deduplicate(store, eventID, middleware.KeepOrder(orderID), report))

	subscriber := func(suffix string) message.Subscriber {
		config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix(suffix))
		config.Consume.Exclusive = true // Other programs can still declare the queue.
		options := amqpshard.WatermillOptions{HandlerTimeout: 30 * time.Second}
		return must(amqpshard.NewWatermillSubscriber(amqpv3.Convert(config), options, logger))
	}
	s := stock{db: db}
	router.AddHandler("stock-reserve", "orders", subscriber("reserve"), "orders.reserved", publisher, s.reserve)
	router.AddConsumerHandler("stock-audit", "orders", subscriber("audit"), s.audit)
	router.AddPlugin(plugin.SignalsHandler)
	if err := errors.Join(router.Run(ctx), publisher.Close()); err != nil {
		log.Fatal(err)
	}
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
