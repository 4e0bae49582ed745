// Console needs the plugin. It runs a shop in which some things go wrong, and beside it the pages that show what is
// stuck and why.
//
//	go run ./examples/console
//
// Open the address that it prints. A payment provider is down for the first two minutes, and
// one mail waits for a person: retry it, and follow what becomes of its order. Unpaid orders have a
// scheduled timeout, one partner's webhook is down, and outputs for the topic "freight" are refused.
// A refund was sent with a wrong total and then resent: open the conflict, and let it correct the original.
// The handler "tracking" has Sequence: two parcels lack a scan, and the first scan of two others fails.
// One call to the courier has an unknown outcome. On SQLite the ledger needs a file of its own, so
// settle that call with the command that the program prints, and then retry its message.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/twmb/franz-go/pkg/kfake"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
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
	dsn := "file:" + filepath.Join(dir, "shop.db") + "?_txlock=immediate&_pragma=busy_timeout(10000)&_pragma=journal_mode(WAL)" +
		"&_pragma=synchronous(OFF)" // The file is temporary, and a slow disk would add trouble of its own.
	db := must(sql.Open("sqlite", dsn))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	must(db.Exec("CREATE TABLE work (handler text, order_id text, event text)"))
	store := must(deduplicator.Open(ctx, db))
	ledgerDSN := "file:" + filepath.Join(dir, "ledger.db") + "?_txlock=immediate&_pragma=busy_timeout(10000)&_pragma=journal_mode(WAL)"
	calls := must(ledger.New(ctx, store, must(sql.Open("sqlite", ledgerDSN)), ""))

	// The console belongs among the admin pages of the service, behind its login.
	console := operate.Console(store, func(*http.Request) (operate.User, error) {
		return operate.User{Name: "you", May: operate.Read | operate.Act}, nil
	})
	listener := must(net.Listen("tcp", *address))
	http.Handle("/held/", console)
	go func() { log.Fatal(http.Serve(listener, nil)) }() //nolint:gosec // it ends with the program

	broker := must(kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(4, "orders", "timeouts", "returns", "parcels")))
	defer broker.Close()
	logger := watermill.NewSlogLogger(slog.New(slog.DiscardHandler)) // the console shows what is wrong
	router := message.NewDefaultRouter(logger)
	byOrder := ordering.FromMetadata("order_id")
	publisher := must(kafka.NewPublisher(kafkashard.PublisherConfig(broker.ListenAddrs()), logger))
	byEvent := deduplicator.FromMetadata("event_id")
	s := &shop{
		store: store, calls: calls, outbox: deduplicator.NewOutbox(store, withoutFreight{publisher}),
		outageEnds: time.Now().Add(*outage),
	}
	router.AddPlugin(
		middleware.Deduplicate(store, byEvent, middleware.Handlers("stock", "billing", "mail", "refund", "pickup"),
			middleware.KeepOrder(byOrder), middleware.Trail()),
		middleware.Deduplicate(store, byEvent, middleware.Handlers("tracking"),
			middleware.Sequence(byOrder, ordering.VersionFromMetadata("scan")), middleware.Trail()),
		middleware.Deduplicate(store, byEvent, middleware.Handlers("webhook"), middleware.AnyOrder(),
			middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata.Get("partner") }),
			middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 3})),
		s.outbox.Plugin,
	)
	for _, h := range []struct {
		name, topic string
		handle      func(context.Context, order) error
	}{
		{"stock", "orders", s.stock}, {"billing", "orders", s.billing}, {"mail", "orders", s.mail},
		{"webhook", "orders", s.webhook}, {"refund", "returns", s.refund},
		{"tracking", "parcels", s.tracking}, {"pickup", "parcels", s.pickup},
	} {
		sub := must(kafka.NewSubscriber(kafkashard.SubscriberConfig(broker.ListenAddrs(), h.name), logger))
		router.AddConsumerHandler(h.name, h.topic, sub, func(msg *message.Message) error {
			var o order
			if err := json.Unmarshal(msg.Payload, &o); err != nil {
				return middleware.Permanent(err)
			}
			if err := h.handle(msg.Context(), o); err != nil {
				return err
			}
			_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO work VALUES ($1, $2, $3)", h.name, o.id(), o.Event)
			return err
		})
	}
	go sell(ctx, ordering.NewPublisher(publisher, byOrder))
	go resendReturn(ordering.NewPublisher(publisher, byOrder))
	go scanParcels(ordering.NewPublisher(publisher, byOrder))
	go skipTestOrder(ctx, store)
	fmt.Printf("open http://%s/held/\nor, in another terminal: HELD_DSN='%s' go run ./deduplicator/operate/held\n"+
		"The payment provider is down for %v; these orders go on by themselves. One mail waits for you: retry it.\n"+
		"One refund was resent with another total: open its conflict, and correct it.\n"+
		"Two parcels lack a scan: skip the handler tracking's messages, and see which of them run.\n"+
		"One pickup has an unknown outcome: HELD_DSN='%s' go run ./deduplicator/operate/held effects\n",
		listener.Addr(), dsn, *outage, ledgerDSN)
	if err := router.Run(ctx); err != nil {
		log.Print(err)
	}
}

// sell publishes the events of three orders a second, some of them twice.
func sell(ctx context.Context, publisher message.Publisher) {
	for number := 1; ctx.Err() == nil; number++ {
		for _, event := range []string{"placed", "paid", "shipped"} {
			msg := order{Number: number, Event: event, Customer: "Zoë", Total: 129.5}.message(watermill.NewUUID())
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

// resendReturn publishes an event with a wrong total, and then its correction under the same key.
func resendReturn(publisher message.Publisher) {
	for _, total := range []float64{-129.5, 129.5} {
		returned := order{Number: 2, Event: "returned", Customer: "Zoë", Total: total}
		if err := publisher.Publish("returns", returned.message(watermill.NewUUID())); err != nil {
			log.Print(err)
		}
	}
}

// scanParcels publishes the numbered scans of five orders' parcels. Two of them lose their second scan.
func scanParcels(publisher message.Publisher) {
	for number, scans := range map[int][]int{11: {1, 3, 4}, 13: {1, 3, 4}, 14: {1, 2}, 16: {1, 2}, 18: {1}} {
		for _, scan := range scans {
			scanned := order{Number: number, Event: fmt.Sprint("scan", scan), Customer: "Zoë", Total: 129.5, Scan: scan}
			if err := publisher.Publish("parcels", scanned.message(watermill.NewUUID())); err != nil {
				log.Print(err)
			}
		}
	}
}

// skipTestOrder does what a colleague might have done, so that there is a skipped message and an audit log.
func skipTestOrder(ctx context.Context, store *deduplicator.Store) {
	for skipped := 0; skipped == 0 && ctx.Err() == nil; time.Sleep(time.Second) {
		plan, err := operate.Preview(ctx, store, operate.Skip, operate.Filter{Handler: "mail", Entity: "order-1"})
		if err == nil {
			skipped, _, err = operate.Do(ctx, store, plan, "ann", "a test order")
		}
		if err != nil && ctx.Err() == nil {
			log.Print(err)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
