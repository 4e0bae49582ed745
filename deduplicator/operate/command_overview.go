package operate

import (
	"context"
	"errors"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

var overviewCommand = command{
	section: inspect, summary: "held messages and failed outputs, grouped by cause",
	flags:       []flagSpec{jsonFlag},
	noSelection: "the overview takes no selection; use held list",
	run:         (*terminal).overview,
}

func (t *terminal) overview(ctx context.Context) error {
	causes, err := Causes(ctx, t.store)
	if err != nil {
		return err
	}
	if t.json {
		for _, c := range causes {
			err = errors.Join(err, t.object(c))
		}
		return err
	}
	instances, err := t.store.Instances(ctx)
	if err != nil {
		return err
	}
	refused, outputs, err := refusals(ctx, t.store, "")
	if err != nil {
		return err
	}
	paused, err := pauses(ctx, t.store)
	if err != nil {
		return err
	}
	all := total(causes, noLimit, "")
	isPlain, err := core.EngineOf(t.store).IsPlain(ctx)
	if err != nil {
		return err
	}
	handlers, throughput := handlerRows(instances, nil, paused), flow(aMinute(instances, ""))
	if isPlain && len(handlers) == 0 {
		throughput = "The plain middlewares report no throughput."
	}
	t.print("%s%s. %s\n", all.headline(), andRefused(outputs), throughput)
	for _, h := range handlers {
		if notice := h.Notice(); notice != "" {
			t.print("%s\n", notice)
		}
	}
	if err := t.scheduleLine(ctx); err != nil {
		return err
	}
	if all.Held.N == 0 {
		t.outputs(refused)
		return nil
	}
	t.print("\n")
	causes, more := firstCauses(slices.DeleteFunc(causes, func(c Cause) bool { return c.Reason == deduplicator.Behind }))
	outlook := outlook{now: t.now, paused: paused}
	t.table("HANDLER REASON HELD SINCE NEXT_RETRY ERROR", func(row func(...any)) {
		for _, c := range causes {
			row(c.Handler, c.Reason, c.Held, clock(c.Since, t.now), outlook.Next(c.Handler, c.Reason, c.NextTry), c.Error)
		}
	})
	if more > 0 {
		t.print("and %s: held list shows their messages\n", count(more, "more cause"))
	}
	t.outputs(refused)
	return nil
}

// outputs lists why some were refused.
func (t *terminal) outputs(refused []refusal) {
	if len(refused) == 0 {
		return
	}
	t.print("\nFailed outputs: held outputs lists them, with those that are queued\n")
	refused, more := firstCauses(refused)
	t.table("HANDLER TOPIC FAILED FIRST_NUMBER NEXT_RETRY ERROR", func(row func(...any)) {
		for _, o := range refused {
			row(o.Handler, o.Topic, o.Count, o.Number, next(deduplicator.Failed, o.NextTry, t.now), o.Error)
		}
	})
	if more > 0 {
		t.print("and %s\n", count(more, "more cause"))
	}
}
