package telemetry

import (
	"context"
	"errors"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// create creates the instruments. What is counted in the process is noted by the observer's
// methods; what is in the tables is read when somebody collects.
func (o *observer) create(meter metric.Meter) error {
	var errs [14]error
	deliveries, err := meter.Int64ObservableCounter("idempotent.deliveries", metric.WithUnit("{delivery}"),
		metric.WithDescription("Delivery attempts by outcome"))
	errs[0] = err
	o.duration, errs[1] = meter.Float64Histogram(processDuration, metric.WithUnit("s"),
		metric.WithDescription("Duration of processing operation."),
		metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10))
	o.delay, errs[2] = meter.Float64Histogram("idempotent.effect.delay", metric.WithUnit("s"),
		metric.WithDescription("From the first publish of a message to the commit of its effect"),
		metric.WithExplicitBucketBoundaries(0.01, 0.05, 0.1, 0.25, 0.5, 1, 5, 15, 60, 300, 900, 3600, 14400, 86400))

	gauge := func(err *error, name, unit, description string) (g metric.Float64ObservableGauge) {
		g, *err = meter.Float64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(description))
		return g
	}
	inWork := gauge(&errs[3], "idempotent.deliveries.age", "s", "Age of the oldest delivery in flight on this instance")
	held := gauge(&errs[4], "idempotent.held.messages", "{message}", "Held messages by reason")
	heldAge := gauge(&errs[5], "idempotent.held.age", "s", "Age of the oldest held message")
	outputs := gauge(&errs[6], "idempotent.outputs.messages", "{message}", "Stored outputs that are not published yet")
	outputAge := gauge(&errs[7], "idempotent.outputs.age", "s", "Age of the oldest unpublished output")
	parked := gauge(&errs[8], "idempotent.parked.messages", "{message}", "Held messages that wait for an operator")
	states := stateGauges{
		paused:   gauge(&errs[9], "idempotent.handler.paused", "{handler}", "1 while an operator has paused the handler"),
		breakers: gauge(&errs[10], "idempotent.breaker.open", "{instance}", "Instances whose circuit breaker is open"),
	}
	expired, err := meter.Int64ObservableCounter("idempotent.messages.expired", metric.WithUnit("{message}"),
		metric.WithDescription("Messages that the broker deleted before they were read"))
	errs[11] = err
	splits, err := meter.Int64ObservableCounter("idempotent.group.splits", metric.WithUnit("{transaction}"),
		metric.WithDescription("Transactions of several messages that were rolled back and split"))
	errs[12] = err
	schedule, scheduleErr := newScheduleGauges(meter)
	_, errs[13] = meter.RegisterCallback(func(ctx context.Context, observer metric.Observer) error {
		o.handlers.Range(func(_, value any) bool {
			h := value.(*handler) //nolint:forcetypeassert // there is nothing else
			h.mu.Lock()
			defer h.mu.Unlock()
			var oldest time.Duration
			for _, began := range h.inWork {
				oldest = max(oldest, time.Since(began))
			}
			observer.ObserveFloat64(inWork, oldest.Seconds(), o.with(h.name))
			for outcome, n := range h.deliveries {
				observer.ObserveInt64(deliveries, n, o.with(h.name, attribute.String("outcome", outcome)))
			}
			observer.ObserveInt64(splits, h.splits, o.with(h.name))
			var lost int64
			for _, reader := range h.readers {
				lost += reader.Expired()
			}
			observer.ObserveInt64(expired, lost, o.with(h.name))
			return true
		})
		ctx, cancel := context.WithTimeout(ctx, readTimeout)
		defer cancel()
		backlogs, err := o.backlogs.Sample(ctx, o.store)
		if err != nil {
			otel.Handle(err) // if it were returned, a periodic reader would send no metric at all
			return nil
		}
		for _, b := range backlogs {
			of := attribute.String("handler", b.Handler)
			for reason, n := range b.Held {
				observer.ObserveFloat64(held, float64(n), o.with(of, attribute.String("reason", string(reason))))
			}
			observer.ObserveFloat64(parked, float64(b.Parked), o.with(of))
			observer.ObserveFloat64(heldAge, b.HeldAge.Seconds(), o.with(of))
			observer.ObserveFloat64(outputs, float64(b.Outputs), o.with(of))
			observer.ObserveFloat64(outputAge, b.OutputAge.Seconds(), o.with(of))
		}
		if err := o.observeSchedules(ctx, observer, schedule, backlogs); err != nil {
			otel.Handle(err)
		}
		if err := o.observeStates(ctx, observer, states, backlogs); err != nil {
			otel.Handle(err)
		}
		return nil
	}, deliveries, expired, splits, inWork, held, heldAge, outputs, outputAge, parked, states.paused, states.breakers,
		schedule.messages, schedule.late, schedule.overdue)
	return errors.Join(append(errs[:], scheduleErr)...)
}

// stateGauges show what keeps a handler from running at full speed.
type stateGauges struct{ paused, breakers metric.Float64ObservableGauge }

// observeStates reports the state, on all instances, of the handlers whose backlogs this process reports.
func (o *observer) observeStates(ctx context.Context, observer metric.Observer, gauges stateGauges, led []core.Backlog) error {
	if len(led) == 0 {
		return nil
	}
	instances, err := o.store.Instances(ctx)
	if err != nil {
		return err
	}
	open := map[string]float64{}
	for _, i := range instances {
		if i.Alive() && i.Breaker.Open {
			open[i.Handler]++
		}
	}
	for _, b := range led {
		controls, err := core.EngineOf(o.store).Controls(ctx, b.Handler)
		if err != nil {
			return err
		}
		var paused float64
		if controls.Paused {
			paused = 1
		}
		of := o.with(attribute.String("handler", b.Handler))
		observer.ObserveFloat64(gauges.paused, paused, of)
		observer.ObserveFloat64(gauges.breakers, open[sqldb.EncodeKey(b.Handler)], of)
	}
	return nil
}

// readTimeout leaves time for the rest where Prometheus waits 10 s for an answer.
const readTimeout = 5 * time.Second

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
