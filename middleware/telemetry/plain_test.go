package telemetry_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"go.opentelemetry.io/otel/sdk/metric"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestPlainMiddlewaresReportEachOutcomeAndPassTheTraceOn(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	spans := tracetest.NewSpanRecorder()
	report, quiet := telemetry.Report(nil, sdk.NewTracerProvider(sdk.WithSpanProcessor(spans))), middleware.Logger(watermill.NopLogger{})
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	out := &publisher{taken: make(chan *message.Message, 1)}
	outbox := deduplicator.NewOutbox(store, out)

	router := message.NewDefaultRouter(nil)
	router.AddPlugin(outbox.Plugin)
	router.AddMiddleware(
		must(watermillmw.PoisonQueue(broker, "poison"))(t),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, middleware.Outbox(outbox), quiet))(t),
		must(middleware.NewStaleRejection(store, ordering.FromMetadata("order"), ordering.VersionFromMetadata("version"), quiet))(t),
	)
	router.AddHandler("stock", "orders", broker, "shipped", out, func(msg *message.Message) ([]*message.Message, error) {
		if msg.UUID == "bad" {
			return nil, errors.New("boom")
		}
		return []*message.Message{message.NewMessage("output", nil)}, nil
	})
	routers.Run(t, router)
	for _, sent := range [][3]string{{"1", "a", "2"}, {"1", "a", "2"}, {"2", "a", "1"}, {"bad", "a", "3"}, {"3", "", "4"}, {"", "a", "5"}} {
		msg := message.NewMessage(sent[0], nil)
		msg.Metadata = message.Metadata{"order": sent[1], "version": sent[2]}
		wait.Publish(t, broker, "orders", msg)
	}

	var outcomes []string
	for _, span := range spans.Ended() {
		for _, attribute := range span.Attributes() {
			if attribute.Key == "outcome" {
				outcomes = append(outcomes, attribute.Value.AsString())
			}
		}
	}
	want := []string{"processed", "duplicate", "stale", "failed", string(deduplicator.NoEntity), string(deduplicator.NoKey)}
	if !slices.Equal(outcomes, want) {
		t.Errorf("the outcomes are %q, want %q", outcomes, want)
	}
	first := spans.Ended()[0].SpanContext()
	got := wait.Receive(t, "the output", out.taken).Metadata["traceparent"]
	if want := "00-" + first.TraceID().String() + "-" + first.SpanID().String() + "-01"; got != want {
		t.Errorf("the output has the trace %q, want %q", got, want)
	}
}

func TestStaleEventIsNoErrorOfTheHandlerUnlessOneIsJoinedToIt(t *testing.T) {
	t.Parallel()
	store, reader := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t), metric.NewManualReader()
	report, quiet := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil), middleware.Logger(watermill.NopLogger{})
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(
		must(watermillmw.PoisonQueue(broker, "poison"))(t),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, quiet))(t),
		must(middleware.NewStaleRejection(store, ordering.FromMetadata("order"), ordering.VersionFromMetadata("version"), quiet))(t),
	)
	results := map[string]error{"3": middleware.Permanent(ordering.ErrStale), "4": errors.Join(ordering.ErrStale, errors.New("boom"))}
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error { return results[msg.UUID] })
	routers.Run(t, router)
	for _, version := range []string{"2", "1", "3", "4"} {
		msg := message.NewMessage(version, nil)
		msg.Metadata = message.Metadata{"order": "a", "version": version}
		wait.Publish(t, broker, "orders", msg)
	}

	values := collect(t, reader)
	if values["messaging.process.duration"] != 3 || values["messaging.process.duration *errors.joinError"] != 1 {
		t.Errorf("want 3 calls without an error and 1 with one, got %v", values)
	}
}
