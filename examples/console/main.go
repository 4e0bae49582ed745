// Console runs a shop in which some things go wrong, and beside it the pages that show what is
// stuck and why.
//
//	go run ./examples/console
//
// Open the address that it prints. A payment provider is down for the first two minutes, and
// one mail waits for a person: retry it, and follow what becomes of its order.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/twmb/franz-go/pkg/kfake"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

func main() {
	address := flag.String("listen", "127.0.0.1:8080", "`address` of the console; port 0 takes a free one")
	outage := flag.Duration("outage", 2*time.Minute, "how long the payment provider is down")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()

	dir := must(os.MkdirTemp("", "console-"))
	defer os.RemoveAll(dir) //nolint:errcheck // the system cleans that directory too
	dsn := "file:" + filepath.Join(dir, "shop.db") + "?_txlock=immediate&_pragma=busy_timeout(10000)&_pragma=journal_mode(WAL)"
	db := must(sql.Open("sqlite", dsn))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	must(db.Exec("CREATE TABLE work (handler text, order_id text, event text)"))
	store := must(deduplicator.Open(ctx, db))

	// The console belongs among the admin pages of the service, behind its login.
	console := operate.Console(store, func(*http.Request) (operate.User, error) {
		return operate.User{Name: "you", May: operate.Read | operate.Act}, nil
	})
	listener := must(net.Listen("tcp", *address))
	http.Handle("/held/", console)
	go func() { log.Fatal(http.Serve(listener, nil)) }() //nolint:gosec // it ends with the program

	broker := must(kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(4, "orders")))
	defer broker.Close()
	logger := watermill.NewSlogLogger(slog.New(slog.DiscardHandler)) // the console shows what is wrong
	router := message.NewDefaultRouter(logger)
	byOrder := ordering.FromMetadata("order_id")
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.KeepOrder(byOrder), middleware.Trail()))
	works := time.Now().Add(*outage)
	var mended atomic.Bool
	for name, problem := range map[string]func(order) error{
		"stock": func(order) error { return nil },
		"billing": func(o order) error {
			if o.Number%7 == 3 && o.Event == "paid" && time.Now().Before(works) {
				return fmt.Errorf("charge order-%d: payment provider: 503 Service Unavailable", o.Number)
			}
			return nil
		},
		"mail": func(o order) error {
			if o.Number == 5 && o.Event == "paid" && !mended.Swap(true) { // by the time somebody retries it
				return middleware.Permanent(errors.New("the address has no @"))
			}
			return nil
		},
	} {
		sub := must(kafka.NewSubscriber(kafkashard.SubscriberConfig(broker.ListenAddrs(), name), logger))
		router.AddConsumerHandler(name, "orders", sub, func(msg *message.Message) error {
			var o order
			if err := json.Unmarshal(msg.Payload, &o); err != nil {
				return middleware.Permanent(err)
			}
			if err := problem(o); err != nil {
				return err
			}
			_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO work VALUES ($1, $2, $3)", name, msg.Metadata.Get("order_id"), o.Event)
			return err
		})
	}
	go sell(ctx, ordering.NewPublisher(must(kafka.NewPublisher(kafkashard.PublisherConfig(broker.ListenAddrs()), logger)), byOrder))
	fmt.Printf("open http://%s/held/\nor, in another terminal: HELD_DSN='%s' go run ./deduplicator/operate/held\n"+
		"The payment provider is down for %v; these orders go on by themselves. One mail waits for you: retry it.\n", listener.Addr(), dsn, *outage)
	if err := router.Run(ctx); err != nil {
		log.Print(err)
	}
}

// order is an event of one.
type order struct {
	Number   int
	Event    string
	Customer string
	Total    float64
}

// sell publishes the events of three orders a second, some of them twice.
func sell(ctx context.Context, publisher message.Publisher) {
	for number := 1; ctx.Err() == nil; number++ {
		for _, event := range []string{"placed", "paid", "shipped"} {
			payload, _ := json.Marshal(order{number, event, "Zoë", 129.5}) // numbers and texts
			msg := message.NewMessage(watermill.NewUUID(), payload)
			msg.Metadata = message.Metadata{"event_id": fmt.Sprintf("%d-%s", number, event), "order_id": fmt.Sprint("order-", number)}
			for range 1 + number%2 {
				if err := publisher.Publish("orders", msg); err != nil && ctx.Err() == nil {
					log.Print(err)
				}
			}
		}
		select {
		case <-time.After(time.Second / 3):
		case <-ctx.Done():
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
