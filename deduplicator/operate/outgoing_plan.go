package operate

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
)

// cancelScheduled deletes scheduled messages before they are published.
const cancelScheduled Action = "cancel"

var errNotScheduled = fmt.Errorf("%w: no such message is scheduled; it may be published or cancelled already", ErrRefused)

// outgoingPlan is what an action on outputs or scheduled messages would change. Messages that are stored later are not
// part of it.
type outgoingPlan struct {
	Action Action
	First  outgoingList

	selection  string // for the audit log
	untried    int    // outputs whose publish has never failed
	identities []outbox.Identity
}

// previewed is how many messages [outgoingPlan.First] has at most.
const previewed = 5

// plan plans an action on up to limit messages, where 0 means all. If picked is not nil, it takes only the picked
// messages. It returns errNotScheduled if the filter names the UUID of a scheduled message that is gone.
func (f outgoingFilter) plan(
	ctx context.Context, db *sqldb.Database, action Action, picked seen, limit int,
) (outgoingPlan, error) {
	p := outgoingPlan{Action: action, First: outgoingList{Filter: f}, selection: short(f.String(), 200)}
	if picked != nil {
		f.numbers = slices.Collect(maps.Keys(picked))
	}
	switch {
	case !slices.Contains(f.Kind.actions, action):
		return p, fmt.Errorf("%w: an output can be retried or skipped, and a scheduled message cancelled; "+
			"no other action applies to them", ErrRefused)
	case action == Skip && !f.isNarrow():
		// A script's empty list of numbers must not select every output.
		return p, fmt.Errorf("%w: select the outputs to skip by handler, topic, entity or number", ErrRefused)
	case action == cancelScheduled && !f.isNarrow():
		return p, fmt.Errorf("%w: select the messages to cancel by handler, topic, entity or UUID", ErrRefused)
	}
	f.Stuck = f.Stuck || action == Retry // Only failed outputs have a backoff that Retry could end.
	err := f.each(ctx, db, limit, func(o outgoing) error {
		if picked != nil && picked[o.Number] != o.stamp {
			return nil
		}
		p.identities = append(p.identities, outbox.Identity{Number: o.Number, Stamp: o.stamp, Key: o.UUID})
		if action == Skip && o.Tried == 0 {
			p.untried++
		}
		if len(p.First.Messages) < previewed {
			p.First.Messages = append(p.First.Messages, o)
		}
		return nil
	})
	if err == nil && action == cancelScheduled && f.UUID != "" && p.Count() == 0 {
		err = errNotScheduled
	}
	return p, err
}

// Count is how many messages the plan has.
func (p outgoingPlan) Count() int { return len(p.identities) }

// Consequence says what becomes of the messages.
func (p outgoingPlan) Consequence() string {
	return map[Action]string{
		Retry: "Their backoff ends now. Outputs that are queued behind them follow.",
		Skip: "They are deleted and never published; export them first to keep them. The effects of their messages stay, " +
			"and later outputs of their entities follow. One that is being published right now may still arrive.",
		cancelScheduled: "They are deleted and never published; export them first to keep them. " +
			"The effects of the messages that scheduled them stay.",
	}[p.Action]
}

// Risk warns of skipping outputs that may be healthy. It is usually empty.
func (p outgoingPlan) Risk() string {
	if p.untried == 0 {
		return ""
	}
	return count(p.untried, "output") + verb(p.untried, " has", " have") +
		" not failed: such outputs are new, or queued behind failed ones."
}

// apply changes the messages in transactions of up to 500, each of which counts them in the audit log. It returns how
// many it has changed, also after an error. Without an error, the plan's other messages have left their table meanwhile.
// If a cancellation comes too late for all its messages, it returns errNotScheduled.
func (p outgoingPlan) apply(ctx context.Context, db *sqldb.Database, person, note string) (changed int, err error) {
	if err := p.Action.signed(person, note); err != nil {
		return 0, err
	}
	change := map[Action]func(context.Context, audit.Tx, []outbox.Identity) (int, error){
		Retry: outbox.RetryAll, Skip: outbox.SkipAll, cancelScheduled: outbox.CancelAll,
	}[p.Action]
	entry := p.Action.entry(person, note, p.selection)
	for part := range slices.Chunk(p.identities, batch) {
		n, err := entry.Change(ctx, db, func(tx audit.Tx) (int, error) { return change(ctx, tx, part) })
		if err != nil {
			return changed, err
		}
		changed += n
	}
	if changed == 0 && p.Action == cancelScheduled {
		return 0, errNotScheduled
	}
	return changed, nil
}

// outputNumber parses the number of an output. Numbers start at 1, so callers can use 0 for "no output".
func outputNumber(s string) (int64, error) {
	number, err := strconv.ParseInt(s, 10, 64)
	if err != nil || number < 1 {
		return 0, fmt.Errorf("%.50q is not an output number", s)
	}
	return number, nil
}

// ChangeOutput acts on an output whose publish has failed. [Retry] ends its backoff. [Skip] deletes it unpublished: the
// writes of the handler that stored it stay committed, and its entity's later outputs are then published.
func ChangeOutput(ctx context.Context, store *deduplicator.Store, action Action, number int64, person, note string) error {
	return changeOutput(ctx, core.StoreOf(store).Database(), action, outbox.Identity{Number: number}, person, note)
}

// changeOutput is [ChangeOutput] that also checks when the output was stored, unless output.Stamp is 0.
func changeOutput(ctx context.Context, db *sqldb.Database, action Action, output outbox.Identity, person, note string) error {
	var picked seen
	if output.Stamp != 0 {
		picked = seen{output.Number: output.Stamp}
	}
	plan, err := outgoingFilter{Kind: outputKind, Stuck: true, numbers: []int64{output.Number}}.plan(ctx, db, action, picked, 1)
	if err != nil {
		return err
	}
	plan.selection = fmt.Sprint("output ", output.Number)
	changed, err := plan.apply(ctx, db, person, note)
	if err == nil && changed == 0 {
		return fmt.Errorf("%w: there is no refused output %d; it has been published, or is queued: see held outputs",
			ErrRefused, output.Number)
	}
	return err
}
