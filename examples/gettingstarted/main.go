// Gettingstarted keeps an order's newest status, although its events come twice and out of order.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"log/slog"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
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
	db.SetMaxOpenConns(1) // SQLite has one writer
	must(db.Exec("CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, status text)"))
	publisher, subscriber := connect(os.Getenv("BROKER_URL"), logger)

	store := must(deduplicator.Open(ctx, db))
	router := message.NewDefaultRouter(logger)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, topic+".poison")),
		watermillmw.Timeout(30*time.Second),
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, eventID)),
	)
	status := router.AddConsumerHandler("shop-status", topic, subscriber, saveStatus)
	status.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, version)))

	go func() { // the producer
		<-router.Running()
		check(publisher.Publish(topic,
			newEvent("e1", "1", "placed"),
			newEvent("e1", "1", "placed"), // sent again
			newEvent("e3", "3", "shipped"),
			newEvent("e2", "2", "paid"), // late
			newEvent("e4", "4", "delivered"),
		))
	}()
	router.AddPlugin(plugin.SignalsHandler) // Ctrl-C closes the router
	check(router.Run(ctx))
	check(publisher.Close())
}

// order is the payload.
type order struct{ ID, Status string }

func saveStatus(msg *message.Message) error {
	var o order
	if err := json.Unmarshal(msg.Payload, &o); err != nil {
		return middleware.Permanent(err) // No retry can help.
	}
	fmt.Printf("%s: order %s is %s\n", msg.Metadata.Get("event_id"), o.ID, o.Status)
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
		"INSERT INTO orders VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET status = excluded.status", o.ID, o.Status)
	return err
}

func newEvent(id, number, status string) *message.Message {
	event := message.NewMessage(watermill.NewUUID(), must(json.Marshal(order{ID: "7", Status: status})))
	event.Metadata = message.Metadata{"event_id": id, "order_id": "7", "version": number}
	return event
}

func connect(url string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber) {
	if url == "" {
		inMemory := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger) // in order
		return inMemory, inMemory
	}
	group := topic + "-readers"
	config := broker.Config{Group: group, Key: orderID, Topics: map[string][]string{topic: {group}}}
	publisher, subscriber, err := broker.Open(url, config, logger)
	check(err)
	return publisher, subscriber
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
