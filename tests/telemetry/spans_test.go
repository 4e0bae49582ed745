package telemetry_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// The second instance begins with the held message, so no delivery has told it the broker.
func TestSpansOfAHeldMessageAndOfItsOutputNameTheBroker(t *testing.T) {
	t.Parallel()
	eachClient(t, func(d *deployment, system string) {
		spans := tracetest.NewSpanRecorder()
		start := func(handle message.HandlerFunc) (stop func()) {
			publisher, subscriber := d.connect(nil)
			router := message.NewDefaultRouter(nil)
			router.AddPlugin(middleware.Deduplicate(must(deduplicator.Open(d.Context(), d.db))(d), deduplicator.FromUUID(),
				middleware.AnyOrder(), telemetry.Report(nil, trace.NewTracerProvider(trace.WithSpanProcessor(spans)))))
			router.AddHandler("stock", d.topic, subscriber, d.topic, publisher, handle)
			return routers.Run(d, router)
		}
		d.publish(oneEvent(flaky))
		stop := start(func(*message.Message) ([]*message.Message, error) { return nil, errors.New("no stock") })
		app.Await(d.T, "the held message", func() bool { return testdb.Count(d, d.db, "SELECT COUNT(*) FROM held_messages") == 1 })
		stop()

		start(func(msg *message.Message) ([]*message.Message, error) {
			if string(msg.Payload) == flaky {
				return oneEvent(healthy), nil
			}
			return nil, nil
		})
		app.Await(d.T, "the output's span", func() bool {
			return slices.ContainsFunc(spans.Ended(), func(span trace.ReadOnlySpan) bool { return span.Name() == "send "+d.topic })
		})
		for _, span := range spans.Ended() {
			require.Contains(d, span.Attributes(), attribute.String("messaging.system.name", system), span.Name())
		}
	})
}

func TestServiceWithoutHandlersPassesTracesOnAsTheExampleShows(t *testing.T) {
	t.Parallel()
	_, recipe, _ := strings.Cut(manual.Read(t, "../../middleware/telemetry/outbox_test.go"), "func ExampleReportOutbox")
	recipe, _, _ = strings.Cut(recipe, "\n}\n")
	require.Contains(t, recipe, "propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(metadata))")
	require.Contains(t, recipe, "deduplicator.OutboxContext(saveTrace, nil)")

	db, publisher := testdb.Open(t, testdb.SQLite), gochannel.NewGoChannel(gochannel.Config{}, nil)
	store, outputs := must(deduplicator.Open(t.Context(), db))(t), must(publisher.Subscribe(t.Context(), "orders"))(t)
	require.NoError(t, telemetry.ReportOutbox(store, metric.NewMeterProvider()))
	saveTrace := func(ctx context.Context, metadata message.Metadata) {
		propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(metadata))
	}
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxContext(saveTrace, nil))
	ended := make(chan error, 1)
	go func() { ended <- outbox.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, wait.Receive(t, "the outbox to stop", ended)) })

	publishedTrace := func(request context.Context) string {
		tx := must(db.BeginTx(request, nil))(t)
		require.NoError(t, outbox.Publish(request, tx, "orders", oneEvent(healthy)...))
		require.NoError(t, tx.Commit())
		select {
		case output := <-outputs:
			output.Ack()
			return output.Metadata.Get("traceparent")
		case <-time.After(patience):
			require.FailNow(t, "the output was not published")
			return ""
		}
	}
	request, span := trace.NewTracerProvider().Tracer("api").Start(t.Context(), "request")
	defer span.End()
	require.Contains(t, publishedTrace(request), span.SpanContext().TraceID().String())
	require.Empty(t, publishedTrace(t.Context()), "a request without a trace")
}
