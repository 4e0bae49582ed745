package telemetry_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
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
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), report), outbox.Plugin)
	traces := make(chan trace.TraceID, 1)
	router.AddConsumerHandler("pay", "orders", broker, func(msg *message.Message) error {
		ctx := msg.Context()
		traces <- trace.SpanContextFromContext(ctx).TraceID()
		return outbox.Publish(ctx, middleware.Tx(ctx), "payments", message.NewMessage("2", nil))
	})
	routers.Run(t, router)
	wait.Publish(t, broker, "orders", message.NewMessage("1", nil))

	msg, want := wait.Receive(t, "the output", published), wait.Receive(t, "the handler's trace", traces)
	msg.Ack()
	if got := msg.Metadata["traceparent"]; !strings.Contains(got, want.String()) {
		t.Errorf("traceparent is %q, want trace %s", got, want)
	}
}

// An OTLP exporter can drop a whole batch of spans for one text that is too long or is not UTF-8.
func TestTextsOfSpansAreShortAndValidUTF8(t *testing.T) {
	t.Parallel()
	for _, awkward := range []string{"M\xfcller", strings.Repeat("注文", 150_000)} {
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
		spans := tracetest.NewSpanRecorder()
		report := telemetry.Report(nil, sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)))
		broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
		router := message.NewDefaultRouter(watermill.NopLogger{})
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.AnyOrder(), report))
		router.AddConsumerHandler("pay", "orders", broker, func(*message.Message) error {
			return middleware.Permanent(fmt.Errorf("no customer %s: %w", awkward, namedError(awkward)))
		})
		stop := routers.Run(t, router)
		msg := message.NewMessage(awkward, nil)
		msg.Metadata.Set("event_id", "1")
		wait.Publish(t, broker, "orders", msg)
		stop()

		require.NotEmpty(t, spans.Ended())
		for _, span := range spans.Ended() {
			require.Contains(t, span.Status().Description, "no customer")
			texts := span.Name() + " " + span.Status().Description
			for _, field := range span.Attributes() {
				texts += " " + field.Value.AsString()
			}
			require.Less(t, len(texts), 8<<10)
			require.True(t, utf8.ValidString(texts), "%q", texts)
		}
	}
}

type namedError string

func (namedError) Error() string       { return "named" }
func (e namedError) ErrorType() string { return string(e) }

// Dashboards and alerts select by these names, so no version of OpenTelemetry may change them.
func TestConventionalNamesStayAsReleased(t *testing.T) {
	t.Parallel()
	const (
		schema = "https://opentelemetry.io/schemas/1.45.0"
		scope  = "github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
		here   = scope + "_test"
	)
	for want, failure := range map[string]error{
		"*errors.errorString":           errors.New("plain"),
		"context.deadlineExceededError": fmt.Errorf("a: %w", errors.Join(fmt.Errorf("b: %w", context.DeadlineExceeded))),
		"*errors.joinError":             errors.Join(context.Canceled, context.DeadlineExceeded),
		"*fmt.wrapErrors":               fmt.Errorf("%w: %w", context.Canceled, context.DeadlineExceeded),
		"*fs.PathError":                 &fs.PathError{Err: context.Canceled},
		"out_of_stock":                  &fs.PathError{Err: namedError("out_of_stock")},
		here + ".namedError":            namedError(""),
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			reader, spans := metric.NewManualReader(), tracetest.NewSpanRecorder()
			meters, tracers := metric.NewMeterProvider(metric.WithReader(reader)), sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
			start(t, meters, tracers, new(publisher), func(*message.Message) ([]*message.Message, error) { return nil, failure })("1", nil)

			var collected metricdata.ResourceMetrics
			require.NoError(t, reader.Collect(t.Context(), &collected))
			require.Equal(t, schema, collected.ScopeMetrics[0].Scope.SchemaURL)
			require.Equal(t, scope, collected.ScopeMetrics[0].Scope.Name)
			metrics := map[string]metricdata.Metrics{}
			for _, m := range collected.ScopeMetrics[0].Metrics {
				metrics[m.Name] = m
			}
			duration := metrics["messaging.process.duration"]
			require.Equal(t, "s", duration.Unit)
			require.Equal(t, "Duration of processing operation.", duration.Description)
			histogram, ok := duration.Data.(metricdata.Histogram[float64])
			require.True(t, ok)
			common := []attribute.KeyValue{
				attribute.String("handler", "stock"), attribute.String("messaging.destination.name", "orders"),
				attribute.String("messaging.operation.name", "process"), attribute.String("messaging.system.name", "gochannel"),
			}
			require.ElementsMatch(t, append(common, attribute.String("error.type", want)), histogram.DataPoints[0].Attributes.ToSlice())

			span := spans.Ended()[0]
			require.Equal(t, "process orders", span.Name())
			require.Equal(t, schema, span.InstrumentationScope().SchemaURL)
			require.Equal(t, scope, span.InstrumentationScope().Name)
			require.Subset(t, span.Attributes(), append(common, attribute.String("messaging.operation.type", "process")))
			attributes := attribute.NewSet(span.Attributes()...)
			require.True(t, attributes.HasValue("messaging.message.id"))
			require.True(t, attributes.HasValue("error.type"))
		})
	}
}

// These are the types of internal packages whose names include a path. The suite of Watermill's own Pub/Subs covers the
// remaining one, subscriberTxError.
func TestErrorTypesOfInternalPackagesStayAsReleased(t *testing.T) {
	t.Parallel()
	const internal = "github.com/watermillidempotent/watermill-idempotent/internal/"
	for want, handle := range map[string]message.HandlerFunc{
		"txscope.isolationError": func(*message.Message) ([]*message.Message, error) { return nil, middleware.ErrIsolation },
		"joindb.refusalError":    func(*message.Message) ([]*message.Message, error) { return nil, joindb.JoinDB.Refusal("no") },
		"sqldb.Refusal":          func(*message.Message) ([]*message.Message, error) { return nil, sqldb.Refusal("no") },
		"executor.unpublishable": func(*message.Message) ([]*message.Message, error) {
			return message.Messages{message.NewMessage("2", nil)}, nil
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
			spans := tracetest.NewSpanRecorder()
			report := telemetry.Report(nil, sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)))
			broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
			router := message.NewDefaultRouter(watermill.NopLogger{})
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), report))
			router.AddHandler("pay", "orders", broker, "", nil, handle)
			stop := routers.Run(t, router)
			wait.Publish(t, broker, "orders", message.NewMessage("1", nil))
			stop()

			require.NotEmpty(t, spans.Ended())
			require.Contains(t, spans.Ended()[0].Attributes(), attribute.String("error.type", internal+want))
		})
	}
}
