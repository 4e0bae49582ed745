// Gettingstarted keeps an order's newest status, although its events come twice and out of order.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"log/slog"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

var (
	topic   = "order-status"
	eventID = deduplicator.FromMetadata("event_id")
	orderID = ordering.FromMetadata("order_id")
	version = ordering.VersionFromMetadata("version")
)

func main() {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	slog.SetLogLoggerLevel(slog.LevelWarn)
	db := must(sql.Open("sqlite", "file:shop.db?_pragma=busy_timeout(10000)&_pragma=journal_mode(WAL)"))
	must(db.Exec("CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, status text)"))
	publisher, subscriber := connect(os.Getenv("BROKER_URL"), logger)

	outcomes := make(reporter, 10)
	store := must(deduplicator.Open(ctx, db))
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(middleware.Deduplicate(store, eventID, middleware.RejectStale(orderID, version), outcomes.option()))
	router.AddConsumerHandler("status", topic, subscriber, saveStatus)

	go func() { // the producer
		<-router.Running()
		for _, event := range []*message.Message{
			newEvent("e1", "1", "placed"),
			newEvent("e1", "1", "placed"), // sent again
			newEvent("e3", "3", "shipped"),
			newEvent("e2", "2", "paid"), // late
		} {
			check(publisher.Publish(topic, event))
			fmt.Println(<-outcomes)
		}
		check(router.Close())
	}()
	check(router.Run(ctx))
	check(publisher.Close())

	var status string
	check(db.QueryRow("SELECT status FROM orders WHERE id = '7'").Scan(&status))
	fmt.Println("order 7 is", status)
}

func saveStatus(msg *message.Message) error {
	ctx := msg.Context()
	_, err := middleware.Tx(ctx).ExecContext(ctx,
		"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = excluded.status",
		msg.Metadata.Get("order_id"), string(msg.Payload))
	return err
}

func newEvent(id, number, status string) *message.Message {
	event := message.NewMessage(watermill.NewUUID(), []byte(status))
	event.Metadata = message.Metadata{"event_id": id, "order_id": "7", "version": number}
	return event
}

func connect(url string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber) {
	if url == "" {
		inMemory := gochannel.NewGoChannel(gochannel.Config{}, logger)
		return inMemory, inMemory
	}
	group := topic + "-readers"
	config := broker.Config{Group: group, Key: orderID, Topics: map[string][]string{topic: {group}}}
	publisher, subscriber, err := broker.Open(url, config, logger)
	check(err)
	return publisher, subscriber
}

// reporter receives what became of each message. A real service would use package telemetry instead.
type reporter chan string

func (r reporter) option() middleware.Option {
	return middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return r, nil })
}

func (r reporter) Try(ctx context.Context, msg *message.Message) (context.Context, func(string, error)) {
	return ctx, func(outcome string, _ error) {
		r <- fmt.Sprintf("%s %s: %s", msg.Metadata.Get("event_id"), msg.Payload, outcome)
	}
}

func (reporter) Handler(h message.HandlerFunc) message.HandlerFunc { return h }
func (reporter) Send(string, string, *message.Message) func(error) { return func(error) {} }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
