// Command holder runs the plugin on the driver and DSN of its arguments. It gets a duplicate and an event without a
// version, which it holds. Then it prints a line, and keeps running until its input ends.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

func main() {
	db, err := sql.Open(os.Args[1], os.Args[2])
	check(err)
	store, err := deduplicator.Open(context.Background(), db, stores.OptionsFor(os.Args[1])...)
	check(err)
	bus := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(),
		middleware.RejectStale(ordering.FromMetadata("order"), ordering.VersionFromMetadata("version"))))
	router.AddConsumerHandler("stock", "orders", bus, func(msg *message.Message) error {
		log.Fatal("the handler was called for ", msg.UUID)
		return nil
	})
	go func() { check(router.Run(context.Background())) }()
	<-router.Running()
	for id, version := range map[string]string{"first": "9", "second": ""} {
		msg := message.NewMessage(id, nil)
		msg.Metadata = message.Metadata{"order": "a", "version": version}
		check(bus.Publish("orders", msg))
	}
	fmt.Println("held")
	_, err = io.ReadAll(os.Stdin)
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
