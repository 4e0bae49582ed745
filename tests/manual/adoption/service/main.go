// Service protects two handlers on watermill-amqp's configs and a pgxpool.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

func main() {
	ctx, url, logger := context.Background(), os.Getenv("BROKER_URL"), watermill.NewSlogLogger(nil)

	poolConfig := must(pgxpool.ParseConfig(os.Getenv("POSTGRES_DSN")))
	poolConfig.MaxConns = 20 // Each running handler needs a connection.
	pool := must(pgxpool.NewWithConfig(ctx, poolConfig))
	defer pool.Close()

	// This is your existing publisher. Only ConfirmDelivery is new.
	config := amqp.NewDurablePubSubConfig(url, nil)
	config.Publish.ConfirmDelivery = true
	publisher := must(amqp.NewPublisher(config, logger))

	// The poison queue has its own config, so that it inherits no handler's queue name or routing.
	poisonConfig := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicName)
	poisonConfig.Publish.ConfirmDelivery = true
	poisonPublisher := must(amqp.NewPublisher(poisonConfig, logger))
	poisonSubscriber := must(amqp.NewSubscriber(poisonConfig, logger)) // It only creates the queue.

	router := newRouter(ctx, pool, publisher, subscribers(url, logger), poisonPublisher, poisonSubscriber)
	router.AddPlugin(plugin.SignalsHandler)
	err := errors.Join(router.Run(ctx), publisher.Close(), poisonPublisher.Close(), poisonSubscriber.Close())
	if err != nil {
		log.Fatal(err)
	}
}

// subscribers read your existing queues. They replace amqp.NewSubscriber, which can lose the running event at a restart.
func subscribers(url string, logger watermill.LoggerAdapter) func(suffix string) message.Subscriber {
	return func(suffix string) message.Subscriber {
		config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix(suffix))
		return must(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, logger))
	}
}

func newRouter(
	ctx context.Context, pool *pgxpool.Pool,
	publisher message.Publisher, subscriber func(suffix string) message.Subscriber,
	poisonPublisher message.Publisher, poisonSubscriber message.Subscriber,
) *message.Router {
	store := must(pgxstore.Open(ctx, pool)) // It creates the library's tables.
	s := stock{db: pgxstore.JoinPool(pool)} // instead of the pool

	// The outbox stores returned messages in the transaction, and publishes them after the commit.
	outbox := deduplicator.NewOutbox(store, ordering.NewPublisher(publisher, partitionKey))
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	router.AddPlugin(outbox.Plugin)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, poisonPublisher, poisonSubscriber, "orders.stock.poison")),
		watermillmw.Timeout(30*time.Second),
		// Your own middlewares go here.
		must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), middleware.Outbox(outbox))),
	)
	router.AddHandler("stock-reserve", "orders", subscriber("reserve"), "orders.reserved", publisher, s.reserve)
	router.AddConsumerHandler("stock-audit", "orders", subscriber("audit"), s.audit)
	return router
}

// partitionKey returns an output's entity. Outputs without an entity share one key.
func partitionKey(output *message.Message) (string, error) {
	return cmp.Or(output.Metadata.Get("order_id"), "stock"), nil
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
