package operate

import (
	"cmp"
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
	named      []audit.Message // the first ones of identities
	omitted    omissions       // messages that are chosen by their numbers, but left out
	due        []dueMessage    // those of a retry
}

// previewed is how many messages [outgoingPlan.First] has at most.
const previewed = 5

// plan plans an action on up to limit messages, where 0 means all. If picked is not nil, it takes only the picked
// messages. It returns errNotScheduled if the filter names the UUID of a scheduled message that is gone.
func (f outgoingFilter) plan(
	ctx context.Context, db *sqldb.Database, action Action, picked seen, limit int,
) (outgoingPlan, error) {
	p := outgoingPlan{Action: action, First: outgoingList{Filter: f}, selection: f.summary()}
	if picked != nil {
		f.numbers = slices.Sorted(maps.Keys(picked))
	}
	switch {
	case picked != nil && len(picked) == 0:
		// A filter without numbers would select all messages.
		return p, nil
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
	var planned []int64
	err := f.each(ctx, db, limit, func(o outgoing) error {
		if picked.isAnother(o.Number, o.StoredAt) {
			return nil
		}
		planned = append(planned, o.Number)
		if len(p.named) < audit.MaxNamed {
			p.named = append(p.named, o.audited())
		}
		p.identities = append(p.identities, outbox.Identity{Number: o.Number, Stamp: o.stamp, Key: o.UUID})
		if action == Retry {
			p.due = append(p.due, dueMessage{id: o.Number, handler: o.Handler, attempts: o.Tried})
		}
		if action == Skip && o.Tried == 0 {
			p.untried++
		}
		if len(p.First.Messages) < previewed {
			p.First.Messages = append(p.First.Messages, o)
		}
		return nil
	})
	if err != nil {
		return p, err
	}
	if action == cancelScheduled && f.UUID != "" && picked == nil && p.Count() == 0 {
		return p, errNotScheduled
	}
	p.omitted, err = f.explain(ctx, db, without(f.numbers, planned), picked)
	return p, err
}

// explain says why the filter selects none of the messages with these numbers.
func (f outgoingFilter) explain(ctx context.Context, db *sqldb.Database, numbers []int64, picked seen) (omissions, error) {
	if len(numbers) == 0 {
		return nil, nil
	}
	stored := map[int64]outgoing{}
	err := outgoingFilter{Kind: f.Kind, numbers: numbers}.each(ctx, db, 0, func(o outgoing) error {
		if !picked.isAnother(o.Number, o.StoredAt) {
			stored[o.Number] = o
		}
		return nil
	})
	var all omissions
	for _, number := range numbers {
		o, isStored := stored[number]
		why := unselected.why
		switch {
		case !isStored:
			all = append(all, f.Kind.gone(number, f.labels[number]))
			continue
		case f.Stuck && !o.IsStuck && !f.Kind.IsScheduled:
			why = "has not failed: it is new, or queued behind a failed one"
		}
		why = fmt.Sprint(f.Kind.Noun, " ", number, " ", why)
		all = append(all, omission{id: number, label: outgoingLabel(o.audited()), why: why})
	}
	return all, err
}

// gone explains a message that has left its table.
func (k *outgoingKind) gone(number int64, label string) omission {
	why := fmt.Sprintf("output %d is no longer stored: it was published or skipped already", number)
	if k.IsScheduled {
		why = fmt.Sprintf("message %d is no longer scheduled: it was published or cancelled already", number)
	}
	return omission{id: number, label: label, why: why}
}

// audited is how the audit log names a message.
func (o outgoing) audited() audit.Message {
	return audit.Message{ID: o.Number, Handler: o.Handler, Topic: o.Topic, Entity: o.Entity, Key: o.UUID}
}

func outgoingLabel(m audit.Message) string {
	label := short(escaped(cmp.Or(m.Key, "no UUID")), 50)
	if m.Entity != "" {
		label += " for " + short(escaped(m.Entity), 50)
	}
	return label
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

// apply changes the messages in transactions of up to 500, each of which records them in the audit log. It returns how
// many it has changed, also after an error. Without an error, the plan's other messages have left their table meanwhile.
func (p outgoingPlan) apply(ctx context.Context, db *sqldb.Database, by author) (result, error) {
	done := result{left: p.Count(), isOutput: !p.First.Filter.Kind.IsScheduled}
	if err := p.Action.signed(by.person, by.note); err != nil {
		return done, err
	}
	entry, named := p.Action.entry(by, p.selection), p.named
	for part := range slices.Chunk(p.identities, batch) {
		var ofPart result
		_, err := entry.Change(ctx, db, func(tx audit.Tx) (_ int, err error) {
			ofPart, err = p.change(ctx, tx, part, named)
			return ofPart.changed, err
		})
		if err != nil {
			return done, err
		}
		done.changed, done.left = done.changed+ofPart.changed, done.left-ofPart.changed
		done.omitted = append(done.omitted, ofPart.omitted...)
		named = nil // All of these are in the first part.
	}
	if done.left == 0 { // Otherwise it is unknown which of them the action has changed.
		done.due = p.due
	}
	return done, nil
}

// change changes messages, of which the first ones are named. Each of those gets a statement of its own, because a
// statement tells only how many rows it has found, and the audit log must not name a message that was published instead.
func (p outgoingPlan) change(
	ctx context.Context, tx audit.Tx, part []outbox.Identity, named []audit.Message,
) (done result, _ error) {
	changeAll := map[Action]func(context.Context, audit.Tx, []outbox.Identity) (int, error){
		Retry: outbox.RetryAll, Skip: outbox.SkipAll, cancelScheduled: outbox.CancelAll,
	}[p.Action]
	var changed []audit.Message
	for i, m := range named {
		switch n, err := changeAll(ctx, tx, part[i:i+1]); {
		case err != nil:
			return done, err
		case n == 0:
			done.omitted = append(done.omitted, p.First.Filter.Kind.gone(m.ID, outgoingLabel(m)))
		default:
			changed = append(changed, m)
		}
	}
	if rest := part[len(named):]; len(rest) > 0 {
		n, err := changeAll(ctx, tx, rest)
		if err != nil {
			return done, err
		}
		done.changed = n
	}
	done.changed += len(changed)
	return done, tx.Name(ctx, changed)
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
	db := core.StoreOf(store).Database()
	plan, err := planOutput(ctx, db, action, number)
	if err != nil {
		return err
	}
	done, err := plan.apply(ctx, db, author{person: person, note: note})
	if err == nil && done.changed == 0 {
		return noRefusedOutput(number)
	}
	return err
}

// planOutput plans an action on one output, and refuses unless its publish has failed.
func planOutput(ctx context.Context, db *sqldb.Database, action Action, number int64) (outgoingPlan, error) {
	plan, err := outgoingFilter{Kind: outputKind, Stuck: true, numbers: []int64{number}}.plan(ctx, db, action, nil, 1)
	if err == nil && plan.Count() == 0 {
		return plan, noRefusedOutput(number)
	}
	plan.selection = fmt.Sprint("output ", number)
	return plan, err
}

func noRefusedOutput(number int64) error {
	return fmt.Errorf("%w: there is no refused output %d; it has been published, or is queued: see held outputs",
		ErrRefused, number)
}
