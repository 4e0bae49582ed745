package operate

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// outputFilter selects stored outputs, whether or not a publish has failed. The zero value selects all.
type outputFilter struct {
	Handler, Topic, Entity string
	Failed                 bool // only those whose publish has failed

	numbers []int64
}

// isNarrow reports whether the operator has named what is selected.
func (f outputFilter) isNarrow() bool {
	return f.Handler != "" || f.Topic != "" || f.Entity != "" || len(f.numbers) > 0
}

// String is the selection for the audit log.
func (f outputFilter) String() string {
	says := "outputs"
	if f.Failed {
		says = "failed outputs"
	}
	for _, part := range []field{{" of ", f.Handler}, {" to ", f.Topic}, {" for ", f.Entity}} {
		if part.Value != "" {
			says += part.Name + part.Value
		}
	}
	if len(f.numbers) > 0 {
		says += " " + strings.Trim(fmt.Sprint(f.numbers), "[]")
	}
	return says
}

// from returns the FROM and WHERE clauses. The row's alias is o.
func (f outputFilter) from(d sqldb.Dialect) (clauses string, args []any) {
	clauses = " FROM {output_messages} o WHERE 1 = 1"
	add := func(chosen bool, condition string, value any) {
		if chosen {
			clauses, args = clauses+" AND "+condition, append(args, value)
		}
	}
	add(f.Handler != "", "o.consumer_name = ?", key(f.Handler))
	add(f.Topic != "", "o.topic = ?", f.Topic)
	add(f.Entity != "", "o.entity = ?", key(f.Entity))
	add(f.Failed, "o.attempts > ?", 0)
	add(len(f.numbers) > 0, d.Among("o.number"), d.Numbers(f.numbers))
	return clauses, args
}

// storedOutput is an output that is not published yet.
type storedOutput struct {
	Output
	UUID     string    `json:"uuid"`
	StoredAt time.Time `json:"stored_at"`

	identity outbox.Identity
}

// Pick is the output's value in a form: see [seen].
func (o storedOutput) Pick() string { return seen{o.Number: o.identity.Stamp}.String() }

// Next says when the output is published.
func (o storedOutput) Next(now time.Time) string {
	if o.Tried == 0 {
		return "queued"
	}
	return next(deduplicator.Failed, o.NextTry, now)
}

// page returns up to limit outputs with a number above after, in the order of their numbers.
func (f outputFilter) page(ctx context.Context, db *sqldb.Database, after int64, limit int) ([]storedOutput, error) {
	from, args := f.from(db.Dialect)
	query := "SELECT " + outbox.IdentityColumns(db.Dialect) + ", o.consumer_name, o.entity, o.topic, o.uuid, o.attempts, o.error, " +
		db.Dialect.Epoch("o.due_at") + from + " AND o.number > ? ORDER BY o.number LIMIT ?"
	return read(ctx, db, func(scan scanFunc) (o storedOutput, err error) {
		var due int64
		err = scan(&o.Number, &o.identity.Stamp, &o.Handler, &o.Entity, &o.Topic, &o.UUID, &o.Tried, &o.Error, &due)
		o.identity.Number, o.StoredAt, o.NextTry = o.Number, when(o.identity.Stamp), when(due)
		return o, err
	}, query, append(args, after, limit)...)
}

// count counts the outputs up to limit + 1.
func (f outputFilter) count(ctx context.Context, db *sqldb.Database, limit int) (tally, error) {
	from, args := f.from(db.Dialect)
	counts, err := read(ctx, db, column[int], "SELECT COUNT(*) FROM (SELECT o.number"+from+" LIMIT ?) AS n", append(args, limit+1)...)
	if err != nil {
		return tally{}, err
	}
	return upTo(limit, counts[0]), nil
}

// each calls do for up to limit outputs, where 0 means all. It selects their numbers once, so it ends even while
// outputs keep arriving.
func (f outputFilter) each(ctx context.Context, db *sqldb.Database, limit int, do func(storedOutput) error) error {
	from, args := f.from(db.Dialect)
	query := "SELECT o.number" + from + " ORDER BY o.number LIMIT ?"
	numbers, err := read(ctx, db, column[int64], query, append(args, cmp.Or(limit, noLimit))...)
	if err != nil {
		return err
	}
	for f.numbers = range slices.Chunk(numbers, batch) {
		page, err := f.page(ctx, db, f.numbers[0]-1, batch)
		if err != nil {
			return err
		}
		for _, o := range page {
			if err := do(o); err != nil {
				return err
			}
		}
	}
	return nil
}

// export writes outputs with their content, as JSON lines. It holds one payload at a time.
func (f outputFilter) export(ctx context.Context, db *sqldb.Database, limit int, w io.Writer) error {
	query := db.Bind("SELECT " + outbox.IdentityColumns(db.Dialect) + ", o.metadata, o.payload" +
		" FROM {output_messages} o WHERE o.number = ?")
	return f.each(ctx, db, limit, func(o storedOutput) error {
		var present outbox.Identity
		var metadata, payload []byte
		err := db.QueryRowContext(ctx, query, o.Number).Scan(&present.Number, &present.Stamp, &metadata, &payload)
		if errors.Is(err, sql.ErrNoRows) || err == nil && present != o.identity {
			return nil // It was published meanwhile.
		}
		if err != nil {
			return err
		}
		msg, err := core.Decode(o.UUID, metadata, payload)
		if err != nil {
			return fmt.Errorf("output %d: %w", o.Number, err)
		}
		o.UUID = msg.UUID
		return writeJSON(w, struct {
			storedOutput
			Content
		}{o, Content{Metadata: msg.Metadata, Payload: msg.Payload}})
	})
}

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
