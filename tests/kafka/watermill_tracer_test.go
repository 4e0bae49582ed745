package kafka_test

import (
	"context"
	"slices"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// spyTracer reports what passes through its wrappers, and keeps the producer's settings.
type spyTracer struct {
	kafka.OTELSaramaTracer
	settings *sarama.Config
	sent     chan string
	marked   chan int64
}

func newSpyTracer() *spyTracer {
	return &spyTracer{sent: make(chan string, 10), marked: make(chan int64, 10)}
}

func (s *spyTracer) WrapSyncProducer(settings *sarama.Config, inner sarama.SyncProducer) sarama.SyncProducer {
	s.settings = settings
	return spyProducer{inner, s}
}

func (s *spyTracer) WrapConsumerGroupHandler(inner sarama.ConsumerGroupHandler) sarama.ConsumerGroupHandler {
	return spyHandler{inner, s}
}

type spyProducer struct {
	sarama.SyncProducer
	spy *spyTracer
}

func (p spyProducer) SendMessage(record *sarama.ProducerMessage) (int32, int64, error) {
	key, _ := record.Key.Encode()
	p.spy.sent <- string(key)
	return p.SyncProducer.SendMessage(record)
}

type spyHandler struct {
	sarama.ConsumerGroupHandler
	spy *spyTracer
}

func (h spyHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	return h.ConsumerGroupHandler.ConsumeClaim(spySession{session, h.spy}, claim)
}

type spySession struct {
	sarama.ConsumerGroupSession
	spy *spyTracer
}

func (s spySession) MarkMessage(record *sarama.ConsumerMessage, metadata string) {
	s.spy.marked <- record.Offset
	s.ConsumerGroupSession.MarkMessage(record, metadata)
}

func TestWatermillClientsUseTheUsersTracer(t *testing.T) {
	t.Parallel()
	topic, spy := topicWithPartitions(t, 1), newSpyTracer()
	topic.publishing.Tracer, topic.reading.Tracer = spy, spy
	topic.publish(t, event("a", "1"))
	reader := topic.subscriber(t)
	messages, err := reader.Subscribe(t.Context(), topic.name)
	require.NoError(t, err)
	take(t, messages, 1)
	require.NoError(t, reader.Close())

	require.Len(t, spy.sent, 1)
	require.Equal(t, "a", <-spy.sent)
	require.Len(t, spy.marked, 1)
}

// The test sets OpenTelemetry's globals, which no other test of this package uses.
func TestWatermillClientsHonourOTELEnabled(t *testing.T) {
	t.Parallel()
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	t.Cleanup(func() { require.NoError(t, provider.Shutdown(context.Background())) })
	otel.SetTracerProvider(provider)
	otel.SetTextMapPropagator(propagation.TraceContext{})

	topic := topicWithPartitions(t, 1)
	topic.publishing.OTELEnabled, topic.reading.OTELEnabled = true, true //lint:ignore SA1019 Services still set it.
	topic.publish(t, series("a", 3)...)
	r := brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow)
	first := r.WantPayloadsFromTo(1, 3)[0]
	r.Stop()

	ended := spans.Ended()
	for _, kind := range []trace.SpanKind{trace.SpanKindProducer, trace.SpanKindConsumer} {
		i := slices.IndexFunc(ended, func(span sdktrace.ReadOnlySpan) bool { return span.SpanKind() == kind })
		require.GreaterOrEqual(t, i, 0, "no %s span", kind)
		require.Contains(t, first.Metadata.Get("traceparent"), ended[i].SpanContext().TraceID().String())
	}
}
