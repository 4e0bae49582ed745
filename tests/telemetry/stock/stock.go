// Package stock is the README's service with metrics. Tests run it in their own process, as a child, and built against
// the last release, so it may use only that release's API.
package stock

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http/httptest"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib" // the driver
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// Settings are those of an instance. Its PostgreSQL database has the table effects, with the column event.
type Settings struct {
	URL, DSN, Topic, Group   string
	Shards                   int
	WatermillClients, Plugin bool
	Kafka                    func(*kafkashard.Config) `json:"-"`
}

// PoisonTopic returns the topic of the service's dead letters.
func (s Settings) PoisonTopic() string { return s.Topic + "." + s.Group + ".poison" }

// Config returns a producer's configuration.
func (s Settings) Config() broker.Config {
	return broker.Config{
		Shards: s.Shards, Key: ordering.FromMetadata("order_id"), WatermillClients: s.WatermillClients,
		WatermillAMQP: func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = 100 },
	}
}

// Order is an event's payload, which says what the handler does.
type Order struct {
	Takes      time.Duration
	FailsUntil time.Time
	IsInvalid  bool // It fails with a permanent error.
}

// Instance is a running instance.
type Instance struct {
	Address string // of its metrics
	Stop    func() error
}

// Start returns when the instance runs. It calls logError with each line that is logged as an error.
func Start(ctx context.Context, s Settings, logError func(line string)) (*Instance, error) {
	logger := Logger(logError)
	db, err := sql.Open("pgx", s.DSN)
	if err != nil {
		return nil, err
	}
	db.SetMaxOpenConns(8)
	db.SetMaxIdleConns(8)
	db.SetConnMaxIdleTime(10 * time.Second) // Dozens of instances share a server.
	config := s.Config()
	config.Group, config.Kafka = s.Group, s.Kafka
	publisher, subscriber, err := broker.Open(s.URL, config, logger)
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	registry, router := prometheus.NewRegistry(), message.NewDefaultRouter(logger)
	server := httptest.NewServer(promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	closeAll := func() error {
		server.Close()
		return errors.Join(subscriber.Close(), publisher.Close(), db.Close())
	}
	if err := s.protect(ctx, router, db, publisher, subscriber, registry); err != nil {
		return nil, errors.Join(err, closeAll())
	}
	router.AddConsumerHandler("stock", s.Topic, subscriber, handle)
	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.WithoutCancel(ctx)) }()
	select {
	case err := <-ended:
		return nil, errors.Join(err, closeAll())
	case <-router.Running():
		stop := func() error { return errors.Join(router.Close(), <-ended, closeAll()) }
		return &Instance{Address: server.Listener.Addr().String(), Stop: stop}, nil
	}
}

func (s Settings) protect(
	ctx context.Context, router *message.Router, db *sql.DB,
	publisher message.Publisher, subscriber message.Subscriber, registry prometheus.Registerer,
) error {
	store, storeErr := deduplicator.Open(ctx, db)
	reader, readerErr := exporter.New(exporter.WithRegisterer(registry))
	if err := errors.Join(storeErr, readerErr); err != nil {
		return err
	}
	report, key := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil), deduplicator.FromUUID()
	if s.Plugin {
		router.AddPlugin(middleware.Deduplicate(store, key, middleware.Concurrency(4), report, middleware.AnyOrder()))
		return nil
	}
	logging := middleware.Logger(router.Logger())
	failures, failuresErr := middleware.NewFailureHandling(store, publisher, subscriber, s.PoisonTopic(), report, logging)
	partitioning, partitioningErr := middleware.NewPartitioning(s.Config().Key, middleware.Concurrency(4), logging)
	deduplication, deduplicationErr := middleware.NewDeduplication(store, key, report, logging)
	router.AddMiddleware(failures, partitioning, deduplication)
	return errors.Join(failuresErr, partitioningErr, deduplicationErr)
}

func handle(msg *message.Message) error {
	var order Order
	if err := json.Unmarshal(msg.Payload, &order); err != nil {
		return err
	}
	if order.IsInvalid {
		return middleware.Permanent(errors.New("no such product"))
	}
	if time.Now().Before(order.FailsUntil) {
		return errors.New("the warehouse's API fails")
	}
	time.Sleep(order.Takes)
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES ($1)", msg.UUID)
	return err
}

// Serving begins the line in which a child reports its [Instance.Address]. Its other lines are errors.
const Serving = "serving "

// RunChild is the work of a child process, whose settings are [Settings]. SIGTERM shuts it down.
func RunChild(settings []byte, report func(line string)) error {
	var s Settings
	if err := json.Unmarshal(settings, &s); err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	instance, err := Start(ctx, s, report)
	if err != nil {
		return err
	}
	report(Serving + instance.Address)
	<-ctx.Done()
	if err := instance.Stop(); err != nil {
		report(err.Error())
	}
	return errTerminated
}

// errTerminated ends the child, which would otherwise wait to be killed.
var errTerminated = errors.New("terminated")

// Logger calls logError with each line that is logged as an error.
func Logger(logError func(line string)) watermill.LoggerAdapter {
	return watermill.NewSlogLogger(slog.New(slog.NewTextHandler(lineWriter(logError), &slog.HandlerOptions{Level: slog.LevelError})))
}

type lineWriter func(line string)

func (w lineWriter) Write(line []byte) (int, error) {
	w(strings.TrimSpace(string(line)))
	return len(line), nil
}
