package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

const restartDelay = 2 * time.Second

// tenant has its own pool, store, consumer group and router, so it shares nothing that an outage could block.
type tenant struct{ name, dsn, brokerURL string }

// serve runs the tenant until ctx ends. A running router rides out a database outage by itself; the loop is for a
// database that is down at start-up, which must not keep the other tenants from starting.
func (t tenant) serve(ctx context.Context, meters *metric.MeterProvider) {
	logger := watermill.NewSlogLogger(slog.With("tenant", t.name))
	for {
		err := t.run(ctx, meters, logger)
		if err != nil && ctx.Err() == nil {
			logger.Error("Cannot start the tenant; retrying", err, nil)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(restartDelay):
		}
	}
}

func (t tenant) run(ctx context.Context, meters *metric.MeterProvider, logger watermill.LoggerAdapter) error {
	config, err := pgx.ParseConfig(t.dsn)
	if err != nil {
		return err
	}
	db := pgxstore.OpenDB(*config)
	defer func() { _ = db.Close() }()
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}

	brokerConfig := broker.Config{Group: "history." + t.name, HandlerTimeout: 30 * time.Second}
	publisher, subscriber, err := broker.Open(t.brokerURL, brokerConfig, logger)
	if err != nil {
		return err
	}
	defer func() { _, _ = publisher.Close(), subscriber.Close() }()

	router := message.NewDefaultRouter(logger)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"),
		middleware.KeepOrder(ordering.FromMetadata("order_id")),
		telemetry.ReportStore(t.name, meters, nil)))
	router.AddConsumerHandler("history", "orders."+t.name, subscriber, recordEvent)
	return router.Run(ctx)
}

// recordEvent knows nothing about tenants: its transaction is already on the right database.
func recordEvent(msg *message.Message) error {
	ctx := msg.Context()
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO history (order_id, event) VALUES ($1, $2)",
		msg.Metadata.Get("order_id"), string(msg.Payload))
	return err
}
