package telemetry_test

import (
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

// wantSubscriptions compares the series of the subscriptions' gauges, by their reason or "share".
func wantSubscriptions(t *testing.T, reader metric.Reader, want map[string]float64) {
	t.Helper()
	var all metricdata.ResourceMetrics
	noError(t, reader.Collect(t.Context(), &all))
	got := map[string]float64{}
	for _, scope := range all.ScopeMetrics {
		for _, m := range scope.Metrics {
			name, isWanted := strings.CutPrefix(m.Name, "idempotent.subscription.")
			if gauge, ok := m.Data.(metricdata.Gauge[float64]); ok && isWanted {
				for _, point := range gauge.DataPoints {
					if reason, hasReason := point.Attributes.Value("reason"); hasReason {
						name = reason.AsString()
					}
					got[name] += point.Value
				}
			}
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("the gauges are %v, want %v", got, want)
	}
}

func TestHealthySubscriberDoesNotHideAnotherOfTheSameTopic(t *testing.T) {
	t.Parallel()
	meters, reader := newMeters()
	store := must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
	observer, _ := must(telemetry.NewObserver(store, meters, nil))(t).(plain.SubscriptionObserver)
	subscribe := func() prefetch.Subscription {
		subscriptions := new(prefetch.Subscriptions)
		observer.WatchSubscriptions(subscriptions)
		_, subscription, err := subscriptions.Begin(t.Context(), "orders", time.Minute)
		noError(t, err)
		subscription.Logger = watermill.NopLogger{}
		return subscription
	}

	healthy, faulty := subscribe(), subscribe()
	healthy.Missing(nil)
	faulty.CountExpired(3)
	wantSubscriptions(t, reader, map[string]float64{"unready": 1, "stalled": 0, "lost": 1}) // No share is known yet.

	faulty.Missing(nil)
	for _, subscription := range []prefetch.Subscription{healthy, faulty} {
		subscription.SetAllShards(8)
		subscription.SetOwnShards(2)
	}
	wantSubscriptions(t, reader, map[string]float64{"unready": 0, "stalled": 0, "lost": 1, "share": 0.5})

	healthy.Close()
	faulty.Close()
	wantSubscriptions(t, reader, nil)
}
