package telemetry_test

import (
	"context"
	"errors"
	"log"
	"maps"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Each region has its own store and router, and its name labels their metrics.
func ExampleReportStore() {
	var regions []struct {
		name       string
		store      *deduplicator.Store
		router     *message.Router
		publisher  message.Publisher
		subscriber message.Subscriber
	}
	must := func(m message.HandlerMiddleware, err error) message.HandlerMiddleware {
		if err != nil {
			log.Fatal(err)
		}
		return m
	}
	for _, r := range regions {
		report := telemetry.ReportStore(r.name, otel.GetMeterProvider(), otel.GetTracerProvider())
		r.router.AddMiddleware(
			must(middleware.NewFailureHandling(r.store, r.publisher, r.subscriber, "orders.stock.poison", report)),
			must(middleware.NewPartitioning(ordering.FromMetadata("order_id"), middleware.Concurrency(16))),
			must(middleware.NewDeduplication(r.store, deduplicator.FromMetadata("event_id"), report)),
		)
	}
}

func TestMetricsTellStoresApart(t *testing.T) {
	t.Parallel()
	reader, spans := metric.NewManualReader(), tracetest.NewSpanRecorder()
	meters, tracers := metric.NewMeterProvider(metric.WithReader(reader)), sdk.NewTracerProvider(sdk.WithSpanProcessor(spans))
	run := func(name string, result error) *deduplicator.Store {
		store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
		broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
		router := message.NewDefaultRouter(watermill.NopLogger{})
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), telemetry.ReportStore(name, meters, tracers)))
		router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { return result })
		routers.Run(t, router)
		wait.Publish(t, broker, "orders", message.NewMessage("1", nil))
		return store
	}
	eu, us := run("eu", middleware.Permanent(errors.New("no such product"))), run("us", nil)
	noError(t, operate.ChangeHandler(t.Context(), us, operate.Pause, "stock", "ann", ""))
	failing := must(core.StoreOf(eu).Join(t.Context(), "stock", "orders"))(t)
	defer failing.Leave()
	failing.SetBreaker(membership.Breaker{Open: true})

	want := map[string]float64{
		"eu idempotent.deliveries": 1, "eu messaging.process.duration": 1, "eu idempotent.held.messages": 1,
		"eu idempotent.parked.messages": 1, "eu idempotent.breaker.open": 1,
		"us idempotent.deliveries": 1, "us messaging.process.duration": 1, "us idempotent.handler.paused": 1,
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		got := sumsByStore(t, reader)
		delete(got, "eu idempotent.held.age")
		if maps.Equal(got, want) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("the metrics are %v, want %v", got, want)
		}
	}
	attributes := attribute.NewSet(spans.Started()[0].Attributes()...)
	if store, _ := attributes.Value("store"); store.AsString() != "eu" {
		t.Errorf("the first span has the store %q, want eu", store.AsString())
	}
}

// sumsByStore returns the values that are not zero, by store and metric.
func sumsByStore(t *testing.T, reader metric.Reader) map[string]float64 {
	t.Helper()
	var all metricdata.ResourceMetrics
	noError(t, reader.Collect(t.Context(), &all))
	sums := map[string]float64{}
	for _, m := range all.ScopeMetrics[0].Metrics {
		add := func(set attribute.Set, value float64) {
			if store, named := set.Value("store"); value != 0 || !named {
				sums[store.AsString()+" "+m.Name] += value
			}
		}
		switch data := m.Data.(type) {
		case metricdata.Sum[int64]:
			for _, p := range data.DataPoints {
				add(p.Attributes, float64(p.Value))
			}
		case metricdata.Gauge[float64]:
			for _, p := range data.DataPoints {
				add(p.Attributes, p.Value)
			}
		case metricdata.Histogram[float64]:
			for _, p := range data.DataPoints {
				add(p.Attributes, float64(p.Count))
			}
		}
	}
	return sums
}

func TestStoreNameMustNotBeEmpty(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), telemetry.ReportStore("", nil, nil)))
	ctx, cancel := context.WithTimeout(t.Context(), wait.Limit())
	defer cancel()
	if err := router.Run(ctx); !errors.Is(err, deduplicator.ErrInvalidOption) {
		t.Errorf("error %v, want %v", err, deduplicator.ErrInvalidOption)
	}
}
