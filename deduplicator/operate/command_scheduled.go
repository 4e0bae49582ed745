package operate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
)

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
