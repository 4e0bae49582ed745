package operate

import (
	"context"
	"errors"
	"fmt"
)

var (
	retryCommand = repairCommand(Retry, "[ID…]",
		"retry now; too_old, effect_unknown, conflict and crashing only by ID or --reason", outputFlag)
	skipCommand    = repairCommand(Skip, "[ID…]", "never process them, and unblock their entities", outputFlag)
	dropCommand    = repairCommand(Drop, "[ID…]", "free the sequence number for a corrected event")
	restoreCommand = repairCommand(Restore, "ID…", "hold and retry a skipped or dropped message")
	eraseCommand   = repairCommand(Erase, "ID…", "skip, and delete payload and metadata permanently")
)

func repairCommand(action Action, ids, summary string, more ...flagSpec) command {
	return command{
		name: string(action), section: repair, arguments: messageIDs(ids),
		summary: summary, details: Plan{Action: action}.consequence(),
		flags:   withSelection(append(more, changeFlags(action)...)...),
		changes: unlessDryRun,
		run:     func(t *terminal, ctx context.Context) error { return t.act(ctx, action) },
	}
}

var outputFlag = valueFlag("output", "NUMBER", "instead of held messages, one output that failed to publish",
	func(o *options, value string) (err error) {
		if o.output > 0 {
			return errors.New("give one output at a time")
		}
		o.output, err = outputNumber(value)
		return err
	})

// outage is how many messages with one cause are taken for one.
const outage = 10

// act plans something, asks if it can't be undone easily, and does it.
func (t *terminal) act(ctx context.Context, action Action) error {
	if action.needsNote() && t.note == "" {
		return fmt.Errorf("%w: %s needs --note, which says why", errUsage, action)
	}
	if t.output > 0 {
		return t.actOnOutput(ctx, action)
	}
	if (action == Restore || action == Erase) && len(t.IDs) == 0 {
		return fmt.Errorf("%w: %s needs ids", errUsage, action)
	}
	if action != Retry && t.Filter.String() == "all" { // as after a script's empty list of ids
		return fmt.Errorf("%w: %s needs ids, or --handler for all messages of a handler", errUsage, action)
	}
	t.capped = true
	plan, err := Preview(ctx, t.store, action, t.Filter)
	if errors.Is(err, ErrNotFound) && action != Restore {
		if m, _, _, _ := Show(ctx, t.store, t.IDs[0]); m.Action != "" {
			return fmt.Errorf("%w: message %d was skipped or dropped; held restore %[2]d holds it again", ErrRefused, m.ID)
		}
	}
	if err != nil {
		return err
	}
	if risk := plan.risk(); risk != "" {
		_, _ = fmt.Fprintln(t.err, risk)
	}
	if plan.Count == 0 {
		return t.done(action, 0, 0, "no message matches")
	}
	if action.needsNote() && plan.Count < len(t.IDs) { // nobody must think that the others are given up
		return fmt.Errorf("%w: only %d of these %s can be %s together; "+
			"the others are blocked by a message that stays, or are not held: handle them one id at a time",
			ErrRefused, plan.Count, count(len(t.IDs), "message"), action.past())
	}
	if !t.json {
		t.printPlan(plan)
	}
	if sure, err := t.sure(action, size(plan.Count)); !sure {
		return err
	}
	changed, left, err := Do(ctx, t.store, plan, t.as, t.note)
	if err == nil && changed+left == 0 { // somebody else was faster
		return ErrNotFound
	}
	says := fmt.Sprintf("done: %s %s", thousands(changed), action.past())
	if err == nil && left > 0 {
		says += fmt.Sprintf(", %s in flight and unchanged", thousands(left)+verb(left, " is", " are"))
	}
	if err == nil && changed > 0 && !t.json {
		says += ". " + outcomes[plan.outcome(ctx, t.store)]
	}
	return errors.Join(err, t.done(action, changed, left, says))
}

func (t *terminal) printPlan(plan Plan) {
	for _, m := range plan.Messages[:min(len(plan.Messages), 5)] {
		t.print("%s of %s: %s\n", short(m.title(), 50), line(m.Handler), short(m.Error, 150))
	}
	if plan.Count > 5 {
		t.print("%s in all\n", size(plan.Count))
	}
	t.print("%s\n", plan.consequence())
	if plan.Action.needsNote() && plan.Alike >= outage {
		t.print("%s are held for the same error: this looks like an outage rather than bad messages.\n",
			count(plan.Alike, "more message"))
	}
}

// actOnOutput retries or skips the output that --output names.
func (t *terminal) actOnOutput(ctx context.Context, action Action) error {
	if t.Filter.String() != "all" {
		return fmt.Errorf("%w: an output is chosen by its number alone; give one output at a time", errUsage)
	}
	if action == Skip && !t.json {
		t.print("%s\n", neverSent)
	}
	if sure, err := t.sure(action, fmt.Sprint("output ", t.output)); !sure {
		return err
	}
	if err := ChangeOutput(ctx, t.store, action, t.output, t.as, t.note); err != nil {
		return err
	}
	return t.done(action, 1, 0, "done")
}
