package operate

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// outputPlan is what a retry or a skip of outputs would change. Outputs that are stored later are not part of it.
type outputPlan struct {
	Action  Action
	First   []storedOutput
	Untried int // outputs whose publish has never failed

	selection  string
	identities []outbox.Identity
}

// previewedOutputs is the length of [outputPlan.First].
const previewedOutputs = 5

// planOutputs plans an action on up to limit outputs, where 0 means all. If picked is not nil, it takes only those.
func planOutputs(
	ctx context.Context, db *sqldb.Database, action Action, f outputFilter, picked seen, limit int,
) (outputPlan, error) {
	if action != Retry && action != Skip {
		return outputPlan{}, fmt.Errorf("%w: an output can be retried or skipped", ErrRefused)
	}
	p := outputPlan{Action: action, selection: short(f.String(), 200)}
	if picked != nil {
		f.numbers = slices.Collect(maps.Keys(picked))
	}
	if action == Skip && !f.isNarrow() { // as after a script's empty list of numbers
		return p, fmt.Errorf("%w: select the outputs to skip by handler, topic, entity or number", ErrRefused)
	}
	f.Failed = f.Failed || action == Retry // The others have no backoff to end.
	err := f.each(ctx, db, limit, func(o storedOutput) error {
		if picked != nil && picked[o.Number] != o.identity.Stamp {
			return nil
		}
		p.identities = append(p.identities, o.identity)
		if o.Tried == 0 {
			p.Untried++
		}
		if len(p.First) < previewedOutputs {
			p.First = append(p.First, o)
		}
		return nil
	})
	return p, err
}

// Count is how many outputs the plan has.
func (p outputPlan) Count() int { return len(p.identities) }

// Consequence says what becomes of the outputs.
func (p outputPlan) Consequence() string {
	if p.Action == Retry {
		return "Their backoff ends now. Outputs that are queued behind them follow."
	}
	return "They are deleted and never published; export them first to keep them. The effects of their messages stay, " +
		"and later outputs of their entities follow. One that is being published right now may still arrive."
}

// Risk warns of skipping outputs that may be healthy. It is usually empty.
func (p outputPlan) Risk() string {
	if p.Untried == 0 {
		return ""
	}
	return count(p.Untried, "output") + verb(p.Untried, " has", " have") +
		" not failed: such outputs are new, or queued behind failed ones."
}

// apply changes the outputs in transactions of up to 500, each of which counts them in the audit log. It returns how
// many it has changed, also after an error. The others have been published meanwhile.
func (p outputPlan) apply(ctx context.Context, db *sqldb.Database, person, note string) (changed int, err error) {
	if err := p.Action.signed(person, note); err != nil {
		return 0, err
	}
	change := outbox.SkipAll
	if p.Action == Retry {
		change = outbox.RetryAll
	}
	entry := p.Action.entry(person, note, p.selection)
	for part := range slices.Chunk(p.identities, batch) {
		n, err := entry.Change(ctx, db, func(tx audit.Tx) (int, error) { return change(ctx, tx, part) })
		if err != nil {
			return changed, err
		}
		changed += n
	}
	return changed, nil
}
