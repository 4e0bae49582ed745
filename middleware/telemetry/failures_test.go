package telemetry_test

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func TestPoisoningAndWaitingAreCountedOnce(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		store, reader := must(deduplicator.Open(t.Context(), db))(t), metric.NewManualReader()
		report := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil)
		quiet := middleware.Logger(watermill.NopLogger{})
		broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
		poisonQueue := &publisher{taken: make(chan *message.Message, 1)}
		router := message.NewDefaultRouter(watermill.NopLogger{})
		router.AddMiddleware(
			must(middleware.NewFailureHandling(store, poisonQueue, nil, "poison", report, quiet))(t),
			must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, quiet))(t))
		router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { return errors.New("boom") })
		routers.Run(t, router)
		expect := func(name string, want float64) {
			t.Helper()
			if got, found := collect(t, reader)[name]; !found || got != want {
				t.Errorf("%s is %v (reported: %v), want %v", name, got, found, want)
			}
		}
		expect("idempotent.messages.poisoned", 0)

		poisonQueue.refuse.Store(1 << 30)
		wait.Publish(t, broker, "orders", message.NewMessage("1", nil))
		time.Sleep(5 * time.Minute)
		expect("idempotent.waiting.messages poison_queue", 1)
		expect("idempotent.messages.poisoned", 0)

		poisonQueue.refuse.Store(0)
		wait.Receive(t, "the dead letter", poisonQueue.taken)
		stored := time.Now()
		time.Sleep(time.Minute)
		expect("idempotent.waiting.messages poison_queue", 0)
		expect("idempotent.messages.poisoned", 1)
		expect("idempotent.last_poisoned.timestamp", float64(stored.Unix()))
		expect("idempotent.deliveries failed", 6)
	})
}

func TestScrapeReadsTheTablesOnce(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		var reads atomic.Int64
		store := must(deduplicator.Open(t.Context(), testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && strings.Contains(e.Query, "MIN(held_at)") {
				reads.Add(1)
			}
			return nil
		})))(t)
		reader := metric.NewManualReader()
		meters := metric.NewMeterProvider(metric.WithReader(reader))
		report := telemetry.Report(meters, nil)
		must(middleware.NewFailureHandling(store, new(publisher), nil, "poison", telemetry.Report(meters, nil)))(t)
		for range 2 {
			must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report))(t)
		}
		router, broker := message.NewDefaultRouter(watermill.NopLogger{}), gochannel.NewGoChannel(gochannel.Config{}, nil)
		router.AddPlugin(deduplicator.NewOutbox(store, broker).Plugin) // Its leader reads the tables.
		router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { return nil })
		routers.Run(t, router)
		time.Sleep(time.Minute)

		collect(t, reader)
		if n := reads.Load(); n != 1 {
			t.Errorf("the backlog was read %d times, want once", n)
		}
	})
}
