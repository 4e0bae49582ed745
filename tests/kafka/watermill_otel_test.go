package kafka_test

import (
	"context"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// The test sets OpenTelemetry's globals, which no other test of this package uses.
func TestWatermillClientsHonourOTELEnabled(t *testing.T) {
	t.Parallel()
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	t.Cleanup(func() { require.NoError(t, provider.Shutdown(context.Background())) })
	otel.SetTracerProvider(provider)
	otel.SetTextMapPropagator(propagation.TraceContext{})

	topic := newStockTopic(t, 1)
	topic.publishing.OTELEnabled, topic.reading.OTELEnabled = true, true //lint:ignore SA1019 Services still set it.
	topic.publish(t, series("a", 3)...)
	r := brokers.ReadAhead(t, topic.subscriber(t), topic.name, 0)
	first := r.Expect(1, 3)[0]
	r.Stop()

	ended := spans.Ended()
	for _, kind := range []trace.SpanKind{trace.SpanKindProducer, trace.SpanKindConsumer} {
		i := slices.IndexFunc(ended, func(span sdktrace.ReadOnlySpan) bool { return span.SpanKind() == kind })
		require.GreaterOrEqual(t, i, 0, "no %s span", kind)
		require.Contains(t, first.Metadata.Get("traceparent"), ended[i].SpanContext().TraceID().String())
	}
}
