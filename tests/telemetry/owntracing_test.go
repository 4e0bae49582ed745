package telemetry_test

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/metric"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func TestOwnTracingKeepsTheTracesOfOutputsAndDeadLettersAsTheManualPrintsIt(t *testing.T) {
	t.Parallel()
	const each = 20
	for name, c := range map[string]struct {
		setUp                tracingSetUp
		outputs, deadLetters int // that keep their event's trace
	}{
		"as printed":               {tracingSetUp{isFirst: true, isReported: true}, each, each},
		"no tracers for Report":    {tracingSetUp{isFirst: true}, 0, each},
		"after NewFailureHandling": {tracingSetUp{isReported: true}, each, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			out := gochannel.NewGoChannel(gochannel.Config{}, nil)
			outputs, deadLetters := must(out.Subscribe(t.Context(), "parcels"))(t), must(out.Subscribe(t.Context(), poisonTopic))(t)
			shard, producer := aheadtest.NewSingleShard(), sdktrace.NewTracerProvider().Tracer("producer")
			for _, event := range append(events(healthy, each, each), events(permanent, each, each)...) {
				ctx, span := producer.Start(t.Context(), "order")
				propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(event.Metadata))
				event.Metadata.Set("event_trace", span.SpanContext().TraceID().String())
				span.End()
				shard.Add(0, event)
			}
			c.setUp.run(t, shard, out)

			countKept := func(published <-chan *message.Message) (kept int) {
				for range each {
					msg := wait.Receive(t, "an output or a dead letter", published)
					sent := trace.SpanContextFromContext(propagation.TraceContext{}.Extract(t.Context(), propagation.MapCarrier(msg.Metadata)))
					require.True(t, sent.IsValid(), "the decorator has not run")
					if sent.TraceID().String() == msg.Metadata.Get("event_trace") {
						kept++
					}
					msg.Ack()
				}
				return kept
			}
			require.Equal(t, c.outputs, countKept(outputs), "outputs")
			require.Equal(t, c.deadLetters, countKept(deadLetters), "dead letters")
		})
	}
}

// tracingSetUp is how a service combines its own tracing middleware and publisher's decorator with the library.
type tracingSetUp struct {
	isFirst    bool // Its middleware comes before NewFailureHandling.
	isReported bool // Report gets its tracer provider.
}

func (s tracingSetUp) run(t *testing.T, subscriber message.Subscriber, to message.Publisher) {
	t.Helper()
	meters, tracers := metric.NewMeterProvider(), sdktrace.NewTracerProvider()
	tracing, publisher := tracingMiddleware(tracers.Tracer("own")), tracedPublisher{to, tracers.Tracer("own")}
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	router, outbox := message.NewDefaultRouter(watermill.NopLogger{}), deduplicator.NewOutbox(store, publisher)
	report := telemetry.Report(meters, nil)
	if s.isReported {
		report = telemetry.Report(meters, tracers)
	}
	failures := must(middleware.NewFailureHandling(store, publisher, nil, poisonTopic, report, quiet))(t)
	if s.isFirst {
		router.AddMiddleware(tracing, failures)
	} else {
		router.AddMiddleware(failures, tracing)
	}
	router.AddMiddleware(
		must(middleware.NewPartitioning(orderID, middleware.Concurrency(4), quiet))(t),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Outbox(outbox), report, quiet))(t))
	router.AddPlugin(outbox.Plugin)
	router.AddHandler("stock", "orders", subscriber, "parcels", publisher, func(msg *message.Message) ([]*message.Message, error) {
		if string(msg.Payload) == permanent {
			return nil, middleware.Permanent(errors.New("no such product"))
		}
		parcel := message.NewMessage(watermill.NewUUID(), nil)
		parcel.Metadata.Set("event_trace", msg.Metadata.Get("event_trace"))
		parcel.SetContext(msg.Context())
		return []*message.Message{parcel}, nil
	})
	routers.Run(t, router)
}

// tracingMiddleware continues the producer's trace.
func tracingMiddleware(tracer trace.Tracer) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx, span := tracer.Start(propagation.TraceContext{}.Extract(msg.Context(), propagation.MapCarrier(msg.Metadata)), "handle")
			defer span.End()
			msg.SetContext(ctx)
			return next(msg)
		}
	}
}

// tracedPublisher starts a span below each message's context, and injects that span.
type tracedPublisher struct {
	message.Publisher
	tracer trace.Tracer
}

func (p tracedPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		ctx, span := p.tracer.Start(msg.Context(), "publish")
		propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(msg.Metadata))
		span.End()
	}
	return p.Publisher.Publish(topic, messages...)
}
