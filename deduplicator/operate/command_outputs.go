package operate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
)

var (
	outputsCommand = command{
		name: "outputs", section: outputs, arguments: outputNumbers,
		summary: "outputs that are not published yet, failed or queued",
		flags:   withOutputSelection(listLimitFlag, jsonFlag),
		run:     (*terminal).listOutputs,
	}
	exportOutputsCommand = command{
		name: "outputs export", section: outputs, arguments: outputNumbers,
		summary: "JSON lines with metadata and payload",
		flags:   withOutputSelection(exportLimitFlag, alwaysJSONFlag),
		run: func(t *terminal, ctx context.Context) error {
			return t.outputFilter().export(ctx, t.store.Database(), t.limit.or(0), t.out)
		},
	}
	retryOutputsCommand = changeOutputsCommand(Retry, "end the backoff of failed outputs")
	skipOutputsCommand  = changeOutputsCommand(Skip, "delete them unpublished")
)

func changeOutputsCommand(action Action, summary string) command {
	return command{
		name: "outputs " + string(action), section: outputs, arguments: outputNumbers,
		summary: summary, details: outputPlan{Action: action}.Consequence(),
		flags:   withOutputSelection(changeFlags(action)...),
		changes: unlessDryRun,
		run:     func(t *terminal, ctx context.Context) error { return t.changeOutputs(ctx, action) },
	}
}

var (
	topicFlag = selectorFlag("topic", "NAME", "select by topic", func(o *options) *string { return &o.topic })

	outputNumbers = arguments{usage: "[NUMBER…]", add: func(o *options, argument string) error {
		number, err := outputNumber(argument)
		if err != nil {
			return fmt.Errorf("%w; see held help", err)
		}
		o.IDs = append(o.IDs, number)
		return nil
	}}
)

func withOutputSelection(more ...flagSpec) []flagSpec {
	return append([]flagSpec{
		handlerFlag.withHelp("select by handler, or by the name of an outbox"),
		topicFlag,
		entityFlag,
		boolFlag("failed", "select only those whose publish has failed", func(o *options) *bool { return &o.failed }),
	}, more...)
}

func (o *options) outputFilter() outputFilter {
	return outputFilter{Handler: o.Handler, Topic: o.topic, Entity: o.Entity, Failed: o.failed, numbers: o.IDs}
}

func (t *terminal) listOutputs(ctx context.Context) error {
	db, filter := t.store.Database(), t.outputFilter()
	if t.json {
		return filter.each(ctx, db, t.limit.or(0), func(o storedOutput) error { return t.object(o) })
	}
	listed, err := filter.page(ctx, db, 0, cmp.Or(t.limit.or(listedByDefault), noLimit))
	if err != nil {
		return err
	}
	if len(listed) == 0 {
		t.print("no output matches\n")
		return nil
	}
	t.outputTable(listed)
	all, err := filter.count(ctx, db, noLimit)
	if all.N > len(listed) {
		t.print("%s in all: --limit 0 lists them\n", all.Of("output"))
	}
	return err
}

func (t *terminal) outputTable(listed []storedOutput) {
	t.table("NUMBER HANDLER TOPIC ENTITY ATTEMPTS SINCE NEXT_RETRY ERROR", func(row func(...any)) {
		for _, o := range listed {
			row(o.Number, o.Handler, o.Topic, cmp.Or(o.Entity, "-"), o.Tried, clock(o.StoredAt, t.now), o.Next(t.now), o.Error)
		}
	})
}

func (t *terminal) changeOutputs(ctx context.Context, action Action) error {
	db, filter := t.store.Database(), t.outputFilter()
	if action.needsNote() && t.note == "" {
		return fmt.Errorf("%w: outputs %s needs --note, which says why", errUsage, action)
	}
	if action == Skip && !filter.isNarrow() {
		return fmt.Errorf("%w: outputs skip needs numbers, --handler, --topic or --entity", errUsage)
	}
	plan, err := planOutputs(ctx, db, action, filter, nil, 0)
	if err != nil {
		return err
	}
	if plan.Count() == 0 {
		return t.done(action, 0, 0, "no output matches")
	}
	what := count(plan.Count(), "output")
	if !t.json {
		t.outputTable(plan.First)
		t.print("%s in all. %s\n", what, strings.TrimSpace(plan.Risk()+" "+plan.Consequence()))
	}
	if sure, err := t.sure(action, what); !sure {
		return err
	}
	changed, err := plan.apply(ctx, db, t.as, t.note)
	says := fmt.Sprintf("done: %s %s", thousands(changed), action.past())
	if gone := plan.Count() - changed; gone > 0 && err == nil {
		says += fmt.Sprintf(", %s no longer stored", thousands(gone)+verb(gone, " is", " are"))
	}
	return errors.Join(err, t.done(action, changed, plan.Count()-changed, says))
}

var (
	scheduledCommand = command{
		name: "scheduled", section: schedule, arguments: uuidArgument("[UUID]"),
		summary: "messages that wait for their due time, the next first",
		flags: []flagSpec{
			handlerFlag.withHelp("select by handler, or by the name of an outbox"), topicFlag, entityFlag,
			boolFlag("late", "select only those that should have been published", func(o *options) *bool { return &o.late }),
			listLimitFlag, jsonFlag,
		},
		run: (*terminal).listScheduled,
	}
	cancelScheduledCommand = command{
		name: "scheduled cancel", section: schedule, arguments: uuidArgument("UUID"),
		summary: "delete one before it is published", details: cancelConsequence,
		flags:   changeFlags(cancelScheduled),
		changes: unlessDryRun,
		run:     (*terminal).cancelScheduled,
	}
)

func uuidArgument(usage string) arguments {
	return arguments{usage: usage, add: func(o *options, argument string) error {
		if o.uuid != "" || argument == "" {
			return errors.New("give one UUID; held scheduled lists them")
		}
		o.uuid = argument
		return nil
	}}
}

func (t *terminal) listScheduled(ctx context.Context) error {
	filter := scheduleFilter{Handler: t.Handler, Topic: t.topic, Entity: t.Entity, UUID: t.uuid, Late: t.late}
	limit := t.limit.or(listedByDefault)
	if t.json {
		limit = t.limit.or(0)
	}
	listed, err := filter.list(ctx, t.store, cmp.Or(limit, noLimit))
	switch {
	case err != nil:
		return err
	case t.json:
		for _, m := range listed {
			if err := t.object(m); err != nil {
				return err
			}
		}
		return nil
	case len(listed) == 0:
		t.print("no scheduled message matches\n")
		return nil
	}
	t.scheduleTable(listed)
	summary, err := filter.summarize(ctx, t.store, noLimit)
	if err == nil {
		t.print("%s\n", summary)
	}
	return err
}

func (t *terminal) scheduleTable(listed []scheduledMessage) {
	t.table("HANDLER TOPIC ENTITY DUE STATE UUID", func(row func(...any)) {
		for _, m := range listed {
			row(m.Handler, m.Topic, cmp.Or(m.Entity, "-"), clock(m.DueAt, t.now), m.State(t.now), m.UUID)
		}
	})
}

// scheduleLine is the overview's line about scheduled messages, if there are any.
func (t *terminal) scheduleLine(ctx context.Context) error {
	summary, err := scheduleFilter{}.summarize(ctx, t.store, overviewLimit)
	if err == nil && summary.All.N > 0 {
		t.print("%s: held scheduled lists them\n", summary)
	}
	return err
}

func (t *terminal) cancelScheduled(ctx context.Context) error {
	if t.uuid == "" || t.note == "" {
		return fmt.Errorf("%w: scheduled cancel needs a UUID, and --note, which says why", errUsage)
	}
	found, err := toCancel(ctx, t.store, t.uuid)
	if err != nil {
		return err
	}
	if !t.json {
		t.scheduleTable(found)
		t.print("%s\n", cancelConsequence)
	}
	if sure, err := t.sure(cancelScheduled, count(len(found), "scheduled message")); !sure {
		return err
	}
	changed, err := cancel(ctx, t.store, t.uuid, t.as, t.note)
	if err != nil {
		return err
	}
	return t.done(cancelScheduled, changed, max(0, len(found)-changed), "done: "+thousands(changed)+" cancelled")
}
