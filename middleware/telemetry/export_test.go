package telemetry

import (
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// NewObserver returns the observer of a new [Report] option.
func NewObserver(store *deduplicator.Store, meters metric.MeterProvider, tracers trace.TracerProvider) (middleware.Observer, error) {
	return newObserver(store, new(optionState), meters, tracers)
}
