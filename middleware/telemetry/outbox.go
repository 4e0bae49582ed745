package telemetry

import (
	"fmt"
	"reflect"
	"slices"
	"unicode/utf8"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// ReportOutbox reports the metrics of the store's outboxes to meters, such as the age of the oldest unpublished output.
// It is for a service without handlers, which has no middleware to give [Report] to. Call it once in every instance, before
// or after the outbox starts. The instance that leads an outbox reads the tables whenever the metrics are collected.
//
// Every metric has the given attributes. In a process with several stores, pass attribute.String("store", name), which is
// what [ReportStore] adds.
//
// ReportOutbox does not pass traces on. The example does that with [deduplicator.OutboxContext].
//
// While deduplication or the plugin reports the same store to the same meters, ReportOutbox reports nothing, so no series
// is doubled. It returns [deduplicator.ErrInvalidOption] if store or meters is nil, or an attribute is invalid.
func ReportOutbox(store *deduplicator.Store, meters metric.MeterProvider, attributes ...attribute.KeyValue) error {
	switch {
	case store == nil:
		return fmt.Errorf("%w: telemetry.ReportOutbox: store is nil; pass the outbox's store", deduplicator.ErrInvalidOption)
	case meters == nil:
		return fmt.Errorf("%w: telemetry.ReportOutbox: meters is nil; pass a provider, such as otel.GetMeterProvider()",
			deduplicator.ErrInvalidOption)
	}
	for _, a := range attributes {
		// One invalid attribute would make an exporter refuse the whole scrape.
		if !a.Valid() || !utf8.ValidString(string(a.Key)) || !utf8.ValidString(a.Value.AsString()) {
			return fmt.Errorf("%w: telemetry.ReportOutbox: attribute %q needs a name and a value, both in UTF-8",
				deduplicator.ErrInvalidOption, a.Key)
		}
	}
	o := &observer{store: store, shared: new(optionState), common: slices.Clone(attributes), onlyTables: true}
	return o.create(meters)
}

// isCovered reports whether the observer of a middleware or of the plugin already reports this store's tables to the same
// meter. The answer can change, because the plugin creates its observer only when the router starts.
func (o *observer) isCovered() bool {
	if !reflect.ValueOf(o.meter).Comparable() {
		// Comparing the meters below could panic.
		return false
	}
	for key := range core.StoreOf(o.store).Observers().Range {
		if other, ok := key.(*observer); ok && other.meter == o.meter && !other.onlyFailures.Load() {
			return true
		}
	}
	return false
}
