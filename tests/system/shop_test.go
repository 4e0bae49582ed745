package system_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	urlbroker "github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// No table of effects has a unique key, so a doubled effect shows as a row.
const shopTables = `
	CREATE TABLE stock (product text PRIMARY KEY, sold int NOT NULL, is_available bool NOT NULL);
	INSERT INTO stock VALUES ('apple', 0, true), ('pear', 0, true), ('plum', 0, true), ('quince', 0, false);
	CREATE TABLE requests (order_id int PRIMARY KEY);
	CREATE TABLE reservations (order_id int NOT NULL, product text NOT NULL);
	CREATE TABLE decisions (order_id int NOT NULL, refusal text NOT NULL)`

// orderNumber decides everything about an order, so that the audit can predict its outcome.
type orderNumber int

func (n orderNumber) isSoldOut() bool          { return n%11 == 10 }
func (n orderNumber) isAbandoned() bool        { return n%13 == 12 } // Its request rolls back.
func (n orderNumber) isPlacedInTx() bool       { return n%2 == 0 || n.isAbandoned() }
func (n orderNumber) isSentTwice() bool        { return n%5 == 0 }
func (n orderNumber) isPublishedBlindly() bool { return n%4 < 2 } // Its handler ignores the error of Publish too.

// products are locked in this sequence. Other orders have the reverse, and so deadlock with this one.
func (n orderNumber) products() []string {
	fruit := []string{"apple", "pear", "plum"}
	if n.isSoldOut() {
		return []string{fruit[n%3], "quince"}
	}
	return []string{fruit[n%3], fruit[(n+1+n/3%2)%3]}
}

type (
	orderPlaced struct {
		EventID string
		OrderID orderNumber
	}
	orderDecided struct {
		EventID string
		OrderID orderNumber
		Refusal string // empty if the products are reserved
	}
)

// shopSettings are those of a process that runs a shop.
type shopSettings struct{ DSN, BrokerURL, Prefix string }

// shopService is a shop on JoinPool and SharedPublisher. Its HTTP requests place orders, one handler reserves their products,
// and another records the first one's decisions.
type shopService struct {
	shopSettings
	report func(line string)
	db     *pgxstore.Pool
	bus    *cqrs.EventBus
}

// A shop reports these lines.
const (
	servesAt = "serves at "
	refuses  = "refuses after " // in an attempt, which may yet be rolled back
)

var (
	errSoldOut   = errors.New("sold out")
	errAbandoned = errors.New("abandoned")
)

// runChild is a shop if the settings have one, and otherwise a worker.
func runChild(settings []byte, report func(string)) error {
	var child struct{ Shop *shopSettings }
	if err := json.Unmarshal(settings, &child); err != nil || child.Shop == nil {
		return runWorker(settings, report)
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for ctx.Err() == nil { // As a supervisor would, it starts again what could not start.
		fmt.Fprintln(os.Stderr, "ended:", (&shopService{shopSettings: *child.Shop, report: report}).run(ctx))
		time.Sleep(100 * time.Millisecond)
	}
	return ctx.Err()
}

func (s shopSettings) topics() (orders, decisions, poison string) {
	return s.Prefix + "-orderPlaced", s.Prefix + "-orderDecided", s.Prefix + "-poison"
}

func (s *shopService) run(ctx context.Context) error {
	pool, err := pgxpool.New(ctx, s.DSN)
	if err != nil {
		return err
	}
	defer pool.Close()
	store, err := pgxstore.Open(ctx, pool)
	if err != nil {
		return err
	}
	logger, orderID := watermill.NewSlogLogger(nil), deduplicator.FromJSON("OrderID")
	orders, decisions, poison := s.topics()
	publisher, subscriber, err := urlbroker.Open(s.BrokerURL, urlbroker.Config{
		Group: s.Prefix, Key: orderID, Shards: brokers.Shards, CloseTimeout: 3 * time.Second,
		Topics: map[string][]string{orders: {s.Prefix}, decisions: {s.Prefix}},
		Kafka: func(c *kafkashard.Config) {
			c.Options = append(c.Options, kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(500*time.Millisecond))
		},
	}, logger)
	if err != nil {
		return err
	}
	defer func() { _, _ = subscriber.Close(), publisher.Close() }()

	outbox := deduplicator.NewOutbox(store, publisher)
	bus, err1 := cqrs.NewEventBusWithConfig(outbox.SharedPublisher(), cqrs.EventBusConfig{
		Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
		GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) {
			return s.Prefix + "-" + p.EventName, nil
		},
	})
	failures, err2 := middleware.NewFailureHandling(store, publisher, subscriber, poison)
	partitioning, err3 := middleware.NewPartitioning(orderID, middleware.Concurrency(8))
	deduplication, err4 := middleware.NewDeduplication(store, deduplicator.FromJSON("EventID"))
	listener, err5 := net.Listen("tcp", "127.0.0.1:0")
	if err := errors.Join(err1, err2, err3, err4, err5); err != nil {
		return err
	}
	defer func() { _ = listener.Close() }()
	s.db, s.bus = pgxstore.JoinPool(pool), bus
	router := message.NewDefaultRouter(logger)
	router.AddPlugin(outbox.Plugin)
	router.AddMiddleware(failures, partitioning, deduplication)
	router.AddConsumerHandler("reserve", orders, subscriber, s.decide)
	router.AddConsumerHandler("record", decisions, subscriber, s.record)
	go func() { _ = http.Serve(listener, s) }()
	s.report(servesAt + listener.Addr().String())
	return router.Run(ctx)
}

// ServeHTTP places the order whose number is the path. A client may repeat it.
func (s *shopService) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	number, err := strconv.Atoi(strings.TrimPrefix(r.URL.Path, "/"))
	if err == nil {
		err = s.place(r.Context(), orderNumber(number))
	}
	if err != nil && !errors.Is(err, errAbandoned) {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

func (s *shopService) place(ctx context.Context, order orderNumber) error {
	event := orderPlaced{EventID: fmt.Sprint("placed-", order), OrderID: order}
	if !order.isPlacedInTx() {
		return s.bus.Publish(ctx, event)
	}
	return s.inTx(ctx, func(ctx context.Context, tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO requests VALUES ($1) ON CONFLICT DO NOTHING", int(order)); err != nil {
			return err
		}
		if err := s.bus.Publish(ctx, event); err != nil || !order.isAbandoned() {
			return err
		}
		return errAbandoned
	})
}

// inTx is a repository's helper, which retries deadlocks itself.
func (s *shopService) inTx(ctx context.Context, work func(context.Context, pgx.Tx) error) (err error) {
	for range 3 {
		err = pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error { return work(pgxstore.WithTx(ctx, tx), tx) })
		if cause, ok := errors.AsType[*pgconn.PgError](err); !ok || cause.Code != deadlockCode {
			break
		}
	}
	return err
}

const deadlockCode = "40P01"

// decide answers every error of its repository with a refusal.
func (s *shopService) decide(msg *message.Message) error {
	var placed orderPlaced
	if err := json.Unmarshal(msg.Payload, &placed); err != nil {
		return middleware.Permanent(err)
	}
	// Each attempt draws a new id, so the receiver would record the decision of one that was rolled back.
	decision := orderDecided{EventID: watermill.NewUUID(), OrderID: placed.OrderID}
	if err := s.reserve(msg.Context(), placed.OrderID); err != nil {
		decision.Refusal = err.Error()
		s.report(refuses + strconv.Quote(decision.Refusal))
	}
	if err := s.bus.Publish(msg.Context(), decision); !placed.OrderID.isPublishedBlindly() {
		return err
	}
	return nil
}

// reserve takes all products of an order or none.
func (s *shopService) reserve(ctx context.Context, order orderNumber) error {
	return s.inTx(ctx, func(ctx context.Context, tx pgx.Tx) error {
		for _, product := range order.products() {
			var isAvailable bool
			const take = "UPDATE stock SET sold = sold + 1 WHERE product = $1 RETURNING is_available"
			if err := tx.QueryRow(ctx, take, product).Scan(&isAvailable); err != nil {
				return err
			}
			if !isAvailable {
				return errSoldOut
			}
			var batch pgx.Batch
			batch.Queue("INSERT INTO reservations VALUES ($1, $2)", int(order), product)
			batch.Queue("SELECT pg_sleep(0.005)") // Meanwhile another order can lock the next product.
			if err := s.db.SendBatch(ctx, &batch).Close(); err != nil {
				return err
			}
		}
		return nil
	})
}

func (s *shopService) record(msg *message.Message) error {
	var decision orderDecided
	if err := json.Unmarshal(msg.Payload, &decision); err != nil {
		return middleware.Permanent(err)
	}
	_, err := s.db.Exec(msg.Context(), "INSERT INTO decisions VALUES ($1, $2)", int(decision.OrderID), decision.Refusal)
	return err
}
