package telemetry_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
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
				telemetry.Report(nil, trace.NewTracerProvider(trace.WithSpanProcessor(spans)))))
			router.AddHandler("stock", d.topic, subscriber, d.topic, publisher, handle)
			return routers.Run(d, router)
		}
		d.publish(events(flaky, 1, 1))
		stop := start(func(*message.Message) ([]*message.Message, error) { return nil, errors.New("no stock") })
		app.Await(d.T, "the held message", func() bool { return testdb.Count(d, d.db, "SELECT COUNT(*) FROM held_messages") == 1 })
		stop()

		start(func(msg *message.Message) ([]*message.Message, error) {
			if string(msg.Payload) == flaky {
				return events(healthy, 1, 1), nil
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
