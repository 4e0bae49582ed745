package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// This is the whole set-up of the plain middlewares. Of four events, one is a duplicate, one is stale, and one has no
// key and goes to the poison queue. The example of Deduplicate shows the plugin, which needs less.
func Example() {
	shop := openAppleShop()
	defer shop.close()
	store, router := shop.store, shop.router
	publisher := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	defer func() { _ = publisher.Close() }()

	order, version := ordering.FromMetadata("order_id"), ordering.VersionFromMetadata("version")

	// On a real broker, first create the poison queue: subscriber.SubscribeInitialize("orders.poison").
	poisonQueue, err1 := watermillmw.PoisonQueueWithFilter(publisher, "orders.poison", middleware.IsPoison)
	deduplication, err2 := middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"),
		middleware.RejectStale(order, version))
	partitioning, err3 := middleware.NewPartitioning(order)
	if err := errors.Join(err1, err2, err3); err != nil {
		log.Fatal(err)
	}
	retry := watermillmw.Retry{
		MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3,
		ResetContextOnRetry: true, // Timeout leaves a cancelled context behind
		ShouldRetry:         func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
	}
	router.AddMiddleware(poisonQueue, retry.Middleware, watermillmw.Timeout(30*time.Second))
	router.AddMiddleware(deduplication, partitioning) // last
	router.AddConsumerHandler("stock", "events", shop.broker, takeApple)

	shop.send(
		message.Metadata{"event_id": "b", "order_id": "7", "version": "2"},
		message.Metadata{"event_id": "b", "order_id": "7", "version": "2"},
		message.Metadata{"event_id": "a", "order_id": "7", "version": "1"},
		message.Metadata{"order_id": "8", "version": "1"},
	)
	poisoned, err := publisher.Subscribe(context.Background(), "orders.poison")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(shop.apples(), "apples; poisoned: order", (<-poisoned).Metadata.Get("order_id"))
	// Output: 9 apples; poisoned: order 8
}

// A sale is delivered twice, and takes one apple from stock.
func ExampleNewDeduplication() {
	shop := openAppleShop()
	defer shop.close()

	deduplication, err := middleware.NewDeduplication(shop.store, deduplicator.FromMetadata("event_id"))
	if err != nil {
		log.Fatal(err)
	}
	shop.router.AddMiddleware(watermillmw.Retry{MaxRetries: 3}.Middleware, deduplication)
	shop.router.AddConsumerHandler("stock", "events", shop.broker, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context()) // committed after the handler returns nil
		_, err := tx.ExecContext(msg.Context(), "UPDATE stock SET quantity = quantity - 1")
		return err
	})

	shop.send(message.Metadata{"event_id": "sale 7"}, message.Metadata{"event_id": "sale 7"})
	fmt.Println(shop.apples(), "apples")
	// Output: 9 apples
}

// The second stock count overtakes the first, which is then dropped.
func ExampleNewStaleRejection() {
	shop := openAppleShop()
	defer shop.close()

	product, version := ordering.FromMetadata("product"), ordering.VersionFromMetadata("version")
	staleRejection, err := middleware.NewStaleRejection(shop.store, product, version)
	if err != nil {
		log.Fatal(err)
	}
	shop.router.AddConsumerHandler("stock", "events", shop.broker, func(msg *message.Message) error {
		tx := middleware.Tx(msg.Context())
		_, err := tx.ExecContext(msg.Context(), "UPDATE stock SET quantity = ?", msg.Metadata.Get("counted"))
		return err
	}).AddMiddleware(staleRejection)

	shop.send(
		message.Metadata{"product": "apple", "version": "2", "counted": "5"},
		message.Metadata{"product": "apple", "version": "1", "counted": "8"},
	)
	fmt.Println(shop.apples(), "apples")
	// Output: 5 apples
}

// What the handler returns has the partition key of the order that it was handling.
func ExampleNewPartitioning() {
	partitioning, err := middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Lanes(32))
	if err != nil {
		log.Fatal(err)
	}
	handler := partitioning(func(*message.Message) ([]*message.Message, error) {
		// No other message of this order is in the handler now.
		return []*message.Message{message.NewMessage(watermill.NewUUID(), []byte("confirmed"))}, nil
	})

	placed := message.NewMessage(watermill.NewUUID(), []byte("placed"))
	placed.Metadata.Set("order_id", "order 7")
	outputs, err := handler(placed)
	fmt.Println(outputs[0].Metadata.Get(ordering.PartitionKeyMetadata), err)
	// Output: order 7 <nil>
}

// A message without a key goes to the poison queue, and is not retried first.
func ExampleIsPoison() {
	shop := openAppleShop()
	defer shop.close()
	poisoned := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	defer func() { _ = poisoned.Close() }()

	poisonQueue, err := watermillmw.PoisonQueueWithFilter(poisoned, "poison", middleware.IsPoison)
	if err != nil {
		log.Fatal(err)
	}
	retry := watermillmw.Retry{
		MaxRetries:  3,
		ShouldRetry: func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
	}
	deduplication, err := middleware.NewDeduplication(shop.store, deduplicator.FromMetadata("event_id"))
	if err != nil {
		log.Fatal(err)
	}
	shop.router.AddMiddleware(poisonQueue, retry.Middleware, deduplication)
	shop.router.AddConsumerHandler("stock", "events", shop.broker, takeApple)

	shop.send(message.Metadata{"product": "apple"})
	messages, err := poisoned.Subscribe(context.Background(), "poison")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println((<-messages).Metadata.Get(watermillmw.PoisonedHandlerKey), shop.apples())
	// Output: stock 10
}

// A receipt is stored with its sale, and published after the commit.
func ExampleOutbox() {
	shop := openAppleShop()
	defer shop.close()
	receipts, err := shop.broker.Subscribe(context.Background(), "receipts")
	if err != nil {
		log.Fatal(err)
	}

	outbox := deduplicator.NewOutbox(shop.store, shop.broker)
	deduplication, err := middleware.NewDeduplication(shop.store, deduplicator.FromMetadata("event_id"), middleware.Outbox(outbox))
	if err != nil {
		log.Fatal(err)
	}
	shop.router.AddPlugin(outbox.Plugin)
	shop.router.AddMiddleware(deduplication)
	shop.router.AddHandler("stock", "events", shop.broker, "receipts", shop.broker,
		func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessage(watermill.NewUUID(), []byte("1 apple"))}, takeApple(msg)
		})

	shop.send(message.Metadata{"event_id": "sale 7"})
	receipt := <-receipts
	receipt.Ack()
	fmt.Println(string(receipt.Payload))
	// Output: 1 apple
}

// appleShop is what the examples of the plain middlewares have in common.
type appleShop struct {
	db     *sql.DB
	store  *deduplicator.Store
	router *message.Router
	broker *gochannel.GoChannel
	close  func()
}

func openAppleShop() *appleShop {
	db, remove := tenApples()
	store, err := deduplicator.Open(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}
	router := message.NewDefaultRouter(nil)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	return &appleShop{db: db, store: store, router: router, broker: broker, close: func() {
		_ = router.Close()
		remove()
	}}
}

// send starts the router, and returns when a message with each of the metadata is acked.
func (s *appleShop) send(events ...message.Metadata) {
	go func() {
		if err := s.router.Run(context.Background()); err != nil {
			log.Fatal(err)
		}
	}()
	<-s.router.Running()
	for _, metadata := range events {
		msg := message.NewMessage(watermill.NewUUID(), nil)
		msg.Metadata = metadata
		if err := s.broker.Publish("events", msg); err != nil {
			log.Fatal(err)
		}
	}
}

func (s *appleShop) apples() (quantity int) {
	if err := s.db.QueryRow("SELECT quantity FROM stock").Scan(&quantity); err != nil {
		log.Fatal(err)
	}
	return quantity
}
