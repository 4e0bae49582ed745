package telemetry

import (
	"context"
	"errors"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
)

// scheduleGauges show the messages that wait for their due time.
type scheduleGauges struct {
	messages, late, overdue metric.Float64ObservableGauge
	sampler                 outbox.ScheduleSampler
}

func newScheduleGauges(meter metric.Meter) (*scheduleGauges, error) {
	var g scheduleGauges
	var errs [3]error
	g.messages, errs[0] = meter.Float64ObservableGauge("idempotent.scheduled.messages", metric.WithUnit("{message}"),
		metric.WithDescription("Messages that wait for their due time"))
	g.late, errs[1] = meter.Float64ObservableGauge("idempotent.scheduled.late", metric.WithUnit("{message}"),
		metric.WithDescription("Scheduled messages that are at least 30 s overdue"))
	g.overdue, errs[2] = meter.Float64ObservableGauge("idempotent.scheduled.overdue", metric.WithUnit("s"),
		metric.WithDescription("Time since the first scheduled message was due"))
	return &g, errors.Join(errs[:]...)
}

// observeSchedules reports the schedules of the handlers whose backlogs this process reports.
func (o *observer) observeSchedules(ctx context.Context, observer metric.Observer, g *scheduleGauges, led []core.Backlog) error {
	handlers := make([]string, len(led))
	for i, b := range led {
		handlers[i] = b.Handler
	}
	samples, err := g.sampler.Sample(ctx, o.store, handlers)
	for handler, s := range samples {
		of := o.with(attribute.String("handler", handler))
		observer.ObserveFloat64(g.messages, float64(s.Messages), of)
		observer.ObserveFloat64(g.late, float64(s.Late), of)
		observer.ObserveFloat64(g.overdue, s.Overdue.Seconds(), of)
	}
	return err
}
