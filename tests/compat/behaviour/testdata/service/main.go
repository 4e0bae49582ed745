// Service runs one row of the table of outcomes on the public API, and reports what becomes of the messages.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

var (
	trial scenario.Trial

	// outside is the database as other programs reach it: without a proxy or a lock timeout.
	outside *sql.DB

	ctx     = context.Background()
	logger  = watermill.NewSlogLogger(nil)
	eventID = deduplicator.FromMetadata("event_id")
	orderID = ordering.FromMetadata("order_id")
)

func main() {
	child.Main(func(settings []byte, _ func(string)) error {
		check(json.Unmarshal(settings, &trial))
		outside = must(sql.Open(trial.Driver, trial.DSN))
		outside.SetMaxIdleConns(8)
		run()
		return nil
	})
}

func run() {
	events := newEvents()
	createTables(events)
	publisher, subscriber := connect(trial.Group, trial.Topic)
	serve(publisher, subscriber, events)

	// The subscriber learns the Concurrency from the first message.
	events.send(publisher, first)
	for len(ids("SELECT id FROM effects")) == 0 {
		time.Sleep(pollInterval)
	}

	go observe(events)
	if trial.Passing == scenario.Lock {
		lockRows(events)
	}
	events.send(publisher, bad)
	<-hasBegun
	events.send(publisher, delayed)
	events.send(publisher, healthy)
}

func connect(group, topic string) (*broker.Publisher, *broker.Subscriber) {
	config := broker.Config{Group: group, Key: orderID, Shards: scenario.Shards, Topics: map[string][]string{topic: {group}}}
	if trial.SetUp != scenario.Middlewares {
		config.HandlerTimeout = trial.Timeout
	}
	publisher, subscriber, err := broker.Open(trial.BrokerURL, config, logger)
	check(err)
	return publisher, subscriber
}

func openPool() *sql.DB {
	if trial.Driver == "pgx" {
		return pgxstore.OpenDB(*must(pgx.ParseConfig(trial.ServiceDSN)))
	}
	return must(sql.Open(trial.Driver, trial.ServiceDSN))
}

// serve starts the README's set-up with a Timeout, or the plugin.
func serve(publisher *broker.Publisher, subscriber *broker.Subscriber, events events) {
	db := openPool()
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	path, handle := access.Path(trial.Path), (*sql.DB)(nil)
	if path != access.Tx {
		handle = middleware.JoinDB(db)
	}
	store, router := must(deduplicator.Open(ctx, db, stores.OptionsFor(trial.Driver)...)), message.NewDefaultRouter(logger)
	handler := router.AddConsumerHandler("stock", trial.Topic, subscriber, func(msg *message.Message) error {
		ctx := msg.Context()
		return path.Run(ctx, handle, func(tx access.Session) error { return events[msg.UUID].handle(ctx, tx) })
	})
	retry := middleware.Retry(retryPolicy())
	switch trial.SetUp {
	case scenario.Middlewares:
		router.AddMiddleware(
			must(middleware.NewFailureHandling(store, publisher, subscriber, trial.Topic+scenario.Poison, retry)),
			watermillmw.Timeout(trial.Timeout),
			must(middleware.NewPartitioning(orderID, middleware.Concurrency(16))),
			must(middleware.NewDeduplication(store, eventID)),
		)
		handler.AddMiddleware(must(middleware.NewStaleRejection(store, orderID, ordering.VersionFromMetadata("version"))))
	case scenario.Plugin:
		router.AddPlugin(middleware.Deduplicate(store, eventID, retry, middleware.AnyOrder()))
	case scenario.BreakerKey:
		byTenant := middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata.Get("tenant") })
		router.AddPlugin(middleware.Deduplicate(store, eventID, retry, byTenant, middleware.AnyOrder()))
	default:
		abort("unknown set-up " + trial.SetUp)
	}
	go func() { check(router.Run(ctx)) }()
	<-router.Running()
}

// retryPolicy has few attempts, because each hang takes a timeout. Only a late parent needs the retries of held messages.
// They would make the other counts depend on the machine's speed.
func retryPolicy() middleware.RetryPolicy {
	switch {
	case trial.SetUp == scenario.Middlewares:
		return middleware.RetryPolicy{MaxAttempts: 2}
	case trial.Passing == scenario.LateParent:
		return middleware.RetryPolicy{MaxAttempts: 5, InitialBackoff: 200 * time.Millisecond}
	}
	return middleware.RetryPolicy{InitialBackoff: time.Hour, MaxBackoff: time.Hour}
}

func report(tally scenario.Tally) { fmt.Println(string(must(json.Marshal(tally)))) }

func abort(reason string) {
	report(scenario.Tally{Aborted: reason})
	os.Exit(0)
}

func check(err error) {
	if err != nil {
		abort(err.Error())
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
