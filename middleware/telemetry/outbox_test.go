package telemetry_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func TestTraceContinuesThroughTheOutbox(t *testing.T) {
	t.Parallel()
	store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	published := testdb.Must(broker.Subscribe(t.Context(), "payments"))(t)
	outbox := deduplicator.NewOutbox(store, broker)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	report := telemetry.Report(nil, sdktrace.NewTracerProvider())
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), report), outbox.Plugin)
	traces := make(chan trace.TraceID, 1)
	router.AddConsumerHandler("pay", "orders", broker, func(msg *message.Message) error {
		ctx := msg.Context()
		traces <- trace.SpanContextFromContext(ctx).TraceID()
		return outbox.Publish(ctx, middleware.Tx(ctx), "payments", message.NewMessage("2", nil))
	})
	routers.Run(t, router)
	testdb.NoError(t, broker.Publish("orders", message.NewMessage("1", nil)))

	msg, want := <-published, <-traces
	msg.Ack()
	if got := msg.Metadata["traceparent"]; !strings.Contains(got, want.String()) {
		t.Errorf("traceparent is %q, want trace %s", got, want)
	}
}
