package telemetry_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"go.opentelemetry.io/otel/sdk/metric"
	sdk "go.opentelemetry.io/otel/sdk/trace"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func TestLateMessagesOfAnOutboxThatDoesNotRunAreCounted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db, reader := database.Open(t), metric.NewManualReader()
		store := teststore.Open(t, db)
		tx := must(db.BeginTx(t.Context(), nil))(t)
		outbox := deduplicator.NewOutbox(store, nil, deduplicator.OutboxName("stock"))
		noError(t, outbox.Publish(delay.WithContext(t.Context(), delay.For(time.Hour)), tx,
			"timeouts", message.NewMessage("late", nil), message.NewMessage("waiting", nil)))
		noError(t, tx.Commit())
		testdb.Exec(t, db, "UPDATE scheduled_messages SET due_at = "+core.StoreOf(store).Database().Dialect.FromNow(-time.Hour)+" WHERE uuid = 'late'")

		router := message.NewDefaultRouter(watermill.NopLogger{})
		report := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), sdk.NewTracerProvider())
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), report))
		router.AddConsumerHandler("mails", "orders", gochannel.NewGoChannel(gochannel.Config{}, nil), func(*message.Message) error { return nil })
		routers.Run(t, router)

		values := collect(t, reader)
		overdue := time.Duration(values["idempotent.scheduled.overdue"]) * time.Second
		if values["idempotent.scheduled.messages"] != 2 || values["idempotent.scheduled.late"] != 1 || overdue.Round(time.Hour) != time.Hour {
			t.Errorf("the metrics are %v", values)
		}
	})
}

func TestOpenBreakerKeysAndRestsAreCounted(t *testing.T) {
	t.Parallel()
	reader := metric.NewManualReader()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(),
		telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil),
		middleware.BreakerKey(func(msg *message.Message) string { return string(msg.Payload) }),
		middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1}), middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 3})))
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		if msg.UUID == "limited" {
			return middleware.RestHandler(errors.New("429"), time.Hour)
		}
		return errors.New("503")
	})
	routers.Run(t, router)
	type gauges struct{ openKeys, resting float64 }
	await := func(want gauges) {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
			values := collect(t, reader)
			if values["idempotent.breaker.open_keys"] == want.openKeys && values["idempotent.handler.resting"] == want.resting {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("the metrics are %v, want %v open keys and resting %v", values, want.openKeys, want.resting)
			}
		}
	}
	for i := range 6 {
		wait.Publish(t, broker, "orders", message.NewMessage(fmt.Sprint(i), fmt.Append(nil, "tenant-", i%2)))
	}
	await(gauges{openKeys: 2, resting: 0})
	wait.Publish(t, broker, "orders", message.NewMessage("limited", nil))
	await(gauges{openKeys: 2, resting: 1})
}
