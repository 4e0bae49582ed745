package runbooks_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/examples/quarantine"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

func init() {
	serveDeployment = func(encoded []byte, report func(string)) error {
		var d deployment
		if err := json.Unmarshal(encoded, &d); err != nil {
			return err
		}
		return d.serve(report)
	}
}

// deployment configures a child process with the README's middlewares, on PostgreSQL and a real broker.
type deployment struct {
	BrokerURL, Topic, Group string
	DSN, Handler, Table     string
	HasMinimalTables        bool

	// StaticMember lets a restarted instance take its Kafka partitions back without waiting for a session timeout.
	StaticMember bool

	API          string // a URL that the handler calls, or empty
	MarksOutages bool   // The API's errors wrap ErrUnavailable.

	HasCrash      bool // The handler dies of deadlyEvent.
	HasQuarantine bool
	Quarantined   string
}

const (
	shards = 2
	orders = 12 // All of them can be in flight at once.

	deadlyNumber = "3"
	deadlyEvent  = order + "/" + deadlyNumber
)

func (d deployment) poisonTopic() string { return d.Group + ".poison" }

// serve reports the URL of its metrics and its readiness probe, and then the id of each event that it applies.
func (d deployment) serve(report func(string)) error {
	ctx, logger := context.Background(), watermill.NewSlogLogger(nil)
	db := must(sql.Open("pgx", d.DSN))
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	var options []deduplicator.Option
	if d.HasMinimalTables {
		options = append(options, deduplicator.MinimalTables())
	}
	store := must(deduplicator.Open(ctx, db, options...))
	config := broker.Config{Group: d.Group, Shards: shards, Key: app.Entity}
	if d.StaticMember {
		config.Kafka = func(c *kafkashard.Config) { c.Options = append(c.Options, kgo.InstanceID("only")) }
	}
	publisher, subscriber, err := broker.Open(d.BrokerURL, config, logger)
	if err := errors.Join(err, os.Setenv("QUARANTINE", d.Quarantined)); err != nil {
		return err
	}
	metrics := telemetry.Report(metric.NewMeterProvider(metric.WithReader(must(prometheus.New()))), nil)
	quickRetries := middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Millisecond})

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(plugin.SignalsHandler)
	router.AddMiddleware(must(middleware.NewFailureHandling(store, publisher, subscriber, d.poisonTopic(),
		quickRetries, metrics, middleware.AnyOrder())))
	if d.HasQuarantine {
		router.AddMiddleware(quarantine.Middleware(app.Key))
	}
	router.AddMiddleware(
		must(middleware.NewPartitioning(app.Entity, middleware.Concurrency(16))),
		must(middleware.NewDeduplication(store, app.Key, metrics)),
	)
	router.AddConsumerHandler(d.Handler, d.Topic, subscriber, d.handler(report))

	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.Handler())
	mux.HandleFunc("/readyz", func(w http.ResponseWriter, r *http.Request) {
		_, _ = fmt.Fprint(w, "ready: ", subscriber.Ready(r.Context()) == nil)
	})
	report(httptest.NewServer(mux).URL)
	return errors.Join(errors.New("the service has stopped"), router.Run(ctx))
}

func (d deployment) handler(report func(string)) message.NoPublishHandlerFunc {
	var allInFlight sync.WaitGroup
	allInFlight.Add(orders)
	return func(msg *message.Message) error {
		ctx, id, number := msg.Context(), msg.Metadata.Get("event_id"), msg.Metadata.Get("number")
		middleware.AfterCommit(ctx, func() { report(id) })
		_, err := middleware.Tx(ctx).ExecContext(ctx,
			"INSERT INTO "+d.Table+" VALUES ($1, $2, $3)", id, msg.Metadata.Get("entity"), number)
		if err != nil {
			return err
		}
		if d.HasCrash && !d.HasQuarantine && number == deadlyNumber { // The crash interrupts an event of every order.
			allInFlight.Done()
			allInFlight.Wait()
			if id != deadlyEvent {
				select {}
			}
		}
		if d.HasCrash && id == deadlyEvent {
			time.Sleep(200 * time.Millisecond) // Other messages would start now, if quarantine let them.
			go panic("no such line item")
			select {}
		}
		return d.callAPI()
	}
}

func (d deployment) callAPI() error {
	if d.API == "" {
		return nil
	}
	response, err := http.Get(d.API)
	switch {
	case err == nil:
		return response.Body.Close()
	case d.MarksOutages:
		return fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, err)
	}
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
