package telemetry_test

import (
	"context"
	"errors"
	"log"
	"maps"
	"math"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	otelmetric "go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

// An HTTP API has no handlers, and publishes its events through the outbox. It has first created and served a meter
// provider, and passed it to otel.SetMeterProvider. Without that call, otel.GetMeterProvider discards the metrics.
func ExampleReportOutbox() {
	var (
		store     *deduplicator.Store
		publisher message.Publisher
	)
	if err := telemetry.ReportOutbox(store, otel.GetMeterProvider()); err != nil {
		log.Fatal(err)
	}
	saveTrace := func(ctx context.Context, metadata message.Metadata) {
		propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(metadata))
	}
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxContext(saveTrace, nil))
	if err := outbox.Run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

// stuckOutbox returns a store whose outbox runs, and cannot publish so many outputs.
func stuckOutbox(t *testing.T, outputs int) *deduplicator.Store {
	t.Helper()
	db, refusing := testdb.Open(t, testdb.SQLite), new(publisher)
	refusing.refuse.Store(math.MaxInt64)
	store := must(deduplicator.Open(t.Context(), db))(t)
	outbox := deduplicator.NewOutbox(store, refusing)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(outbox.Plugin)
	routers.Run(t, router)
	tx := must(db.BeginTx(t.Context(), nil))(t)
	for range outputs {
		noError(t, outbox.Publish(t.Context(), tx, "orders", message.NewMessage(watermill.NewUUID(), nil)))
	}
	noError(t, tx.Commit())
	return store
}

// wantOutputs waits until the outputs of as many stores are reported as want has, and compares them. The keys are the
// values of the attribute "store". Each series is added, so a doubled one shows.
func wantOutputs(t *testing.T, reader metric.Reader, want map[string]float64) {
	t.Helper()
	got := map[string]float64{}
	for deadline := time.Now().Add(time.Minute); len(got) < len(want) && time.Now().Before(deadline); {
		time.Sleep(10 * time.Millisecond)
		clear(got)
		var all metricdata.ResourceMetrics
		noError(t, reader.Collect(t.Context(), &all))
		for _, scope := range all.ScopeMetrics {
			for _, m := range scope.Metrics {
				if gauge, ok := m.Data.(metricdata.Gauge[float64]); ok && m.Name == "idempotent.outputs.messages" {
					for _, point := range gauge.DataPoints {
						store, _ := point.Attributes.Value("store")
						got[store.AsString()] += point.Value
					}
				}
			}
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("the outputs by store are %v, want %v", got, want)
	}
}

func newMeters() (otelmetric.MeterProvider, metric.Reader) {
	reader := metric.NewManualReader()
	return metric.NewMeterProvider(metric.WithReader(reader)), reader
}

func TestOutboxIsReportedOnceWhateverElseReportsItsStore(t *testing.T) {
	t.Parallel()
	deduplicate := func(t *testing.T, store *deduplicator.Store, report middleware.ObserverOption) {
		t.Helper()
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report))(t)
	}
	for name, c := range map[string]struct {
		other func(*testing.T, *deduplicator.Store, otelmetric.MeterProvider)
		label string
	}{
		"nothing": {other: func(*testing.T, *deduplicator.Store, otelmetric.MeterProvider) {}},
		"a second call": {other: func(t *testing.T, store *deduplicator.Store, meters otelmetric.MeterProvider) {
			noError(t, telemetry.ReportOutbox(store, meters))
		}},
		"Report": {other: func(t *testing.T, store *deduplicator.Store, meters otelmetric.MeterProvider) {
			deduplicate(t, store, telemetry.Report(meters, nil))
		}},
		"ReportStore": {label: "eu", other: func(t *testing.T, store *deduplicator.Store, meters otelmetric.MeterProvider) {
			deduplicate(t, store, telemetry.ReportStore("eu", meters, nil))
		}},
		"Report without meters": {other: func(t *testing.T, store *deduplicator.Store, _ otelmetric.MeterProvider) {
			deduplicate(t, store, telemetry.Report(nil, nil))
		}},
		"Report to other meters": {other: func(t *testing.T, store *deduplicator.Store, _ otelmetric.MeterProvider) {
			meters, _ := newMeters()
			deduplicate(t, store, telemetry.Report(meters, nil))
		}},
		"failure handling, which reads no table": {other: func(t *testing.T, store *deduplicator.Store, meters otelmetric.MeterProvider) {
			must(middleware.NewFailureHandling(store, new(publisher), nil, "poison", telemetry.Report(meters, nil)))(t)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store := stuckOutbox(t, 3)

			meters, reader := newMeters()
			noError(t, telemetry.ReportOutbox(store, meters))
			wantOutputs(t, reader, map[string]float64{"": 3})
			c.other(t, store, meters)
			wantOutputs(t, reader, map[string]float64{c.label: 3})

			meters, reader = newMeters()
			c.other(t, store, meters)
			noError(t, telemetry.ReportOutbox(store, meters))
			wantOutputs(t, reader, map[string]float64{c.label: 3})
		})
	}
}

func TestOutboxesOfTwoStoresAreToldApart(t *testing.T) {
	t.Parallel()
	meters, reader := newMeters()
	noError(t, telemetry.ReportOutbox(stuckOutbox(t, 2), meters, attribute.String("store", "eu")))
	noError(t, telemetry.ReportOutbox(stuckOutbox(t, 5), meters, attribute.String("store", "us")))
	wantOutputs(t, reader, map[string]float64{"eu": 2, "us": 5})
}

// wrappedMeters hands out meters that cannot be compared.
type wrappedMeters struct{ otelmetric.MeterProvider }

func (w wrappedMeters) Meter(name string, options ...otelmetric.MeterOption) otelmetric.Meter {
	return struct {
		otelmetric.Meter
		options []otelmetric.MeterOption
	}{w.MeterProvider.Meter(name, options...), options}
}

func TestOutboxIsReportedToAWrappedProvider(t *testing.T) {
	t.Parallel()
	store := stuckOutbox(t, 1)
	meters, reader := newMeters()
	noError(t, telemetry.ReportOutbox(store, wrappedMeters{meters}))
	must(middleware.NewDeduplication(store, deduplicator.FromUUID(), telemetry.Report(wrappedMeters{meters}, nil)))(t)
	wantOutputs(t, reader, map[string]float64{"": 1})
}

func TestReportOutboxRefusesInvalidArguments(t *testing.T) {
	t.Parallel()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	meters, _ := newMeters()
	for name, err := range map[string]error{
		"no store":           telemetry.ReportOutbox(nil, meters),
		"no meters":          telemetry.ReportOutbox(store, nil),
		"an empty attribute": telemetry.ReportOutbox(store, meters, attribute.KeyValue{}),
		"not UTF-8":          telemetry.ReportOutbox(store, meters, attribute.String("store", "\xff")),
	} {
		if !errors.Is(err, deduplicator.ErrInvalidOption) {
			t.Errorf("%s: error %v, want %v", name, err, deduplicator.ErrInvalidOption)
		}
	}
}
