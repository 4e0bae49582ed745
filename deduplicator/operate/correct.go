package operate

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// correction is a message that is held as a conflict, because it has the key of an original message but other content,
// and that may replace that original.
type correction struct {
	heldstore.Replacement
	conflict Message
	warnings []string
}

// digest hashes the original's identity and the warnings, to detect a change since the operator saw the preview.
func (c correction) digest() string {
	return fmt.Sprintf("%.8x", sha256.Sum256(fmt.Append(nil, c.Original.Held.Identity, c.warnings)))
}

var errCorrectionChanged = fmt.Errorf("%w: the message or its original is in flight, or has changed since the preview; "+
	"look at it again", ErrRefused)

// previewCorrection is [Preview] for [Correct].
func previewCorrection(ctx context.Context, store *deduplicator.Store, f Filter) (Plan, error) {
	c, err := readCorrection(ctx, store, f)
	if err != nil {
		return Plan{}, err
	}
	f.seen, f.original = seenMessages(c.conflict), c.digest()
	return Plan{
		Action: Correct, Filter: f, Count: 1, Messages: []Message{c.conflict},
		Original: c.Original.Held.ID, Warnings: c.warnings,
		corrected: dueMessage{id: c.Original.Held.ID, handler: c.conflict.Handler, attempts: c.Original.Held.Attempts + 1},
	}, nil
}

// correct is [Do] for [Correct]. It checks everything again, and changes the rows only if they are still as checked.
func correct(ctx context.Context, store *deduplicator.Store, f Filter, by author) error {
	c, err := readCorrection(ctx, store, f)
	if err != nil {
		return err
	}
	original := c.Original.Held
	summary := fmt.Sprintf("%s, key %s: %d replaces %d",
		line(original.Handler), escaped(original.Key), c.conflict.ID, original.ID)
	err = core.StoreOf(store).Held().Replace(ctx, Correct.entry(by, summary, c.conflict.audited()), c.Replacement)
	if errors.Is(err, heldstore.ErrChanged) {
		return errCorrectionChanged
	}
	return refusedIfPassed(err)
}

func refusedIfPassed(err error) error {
	if errs.Wraps[*heldstore.SequenceError](err) {
		return fmt.Errorf("%w: %w; publish the correction as a new event", ErrRefused, err)
	}
	return err
}

// readCorrection returns [ErrRefused] unless the filter's one message may replace its original.
func readCorrection(ctx context.Context, store *deduplicator.Store, f Filter) (c correction, err error) {
	table := core.StoreOf(store).Held()
	var in executor.Input
	if c.conflict, in, err = readConflict(ctx, store, f); err != nil {
		return c, err
	}
	if in.ConflictingKey() == "" {
		return c, fmt.Errorf("%w: an earlier release has held message %d without what a correction needs; "+
			"once the service is upgraded, run held retry %[2]d, which records that", ErrRefused, c.conflict.ID)
	}
	originals, err := table.WithKey(ctx, c.conflict.Handler, in.ConflictingKey())
	if err != nil {
		return c, err
	}
	if c.Replacement, err = in.Replacing(originals); err != nil {
		return c, fmt.Errorf("%w: message %d cannot replace its original: %w", ErrRefused, c.conflict.ID, err)
	}
	if err := table.CheckPlace(ctx, c.Replacement); err != nil {
		return c, refusedIfPassed(err)
	}
	c.warnings, err = correctionWarnings(ctx, core.StoreOf(store).Database(), c.Original, in.RecordedSubject())
	if err == nil && f.original != "" && f.original != c.digest() {
		return c, errCorrectionChanged
	}
	return c, err
}

// readConflict returns the one conflict that f selects, both as a list shows it and as the executor would run it.
func readConflict(ctx context.Context, store *deduplicator.Store, f Filter) (m Message, in executor.Input, err error) {
	if len(f.IDs) != 1 {
		return m, in, fmt.Errorf("%w: correct takes the id of one conflict", ErrRefused)
	}
	found, err := Held(ctx, store, f, 0)
	if err != nil {
		return m, in, err
	}
	if len(found) == 0 || f.seen.isAnother(found[0].ID, found[0].HeldAt) {
		return m, in, ErrNotFound
	}
	if m = found[0]; m.Reason != deduplicator.Conflict {
		return m, in, fmt.Errorf("%w: message %d is held as %s; give the id of its correction, which is held as conflict",
			ErrRefused, m.ID, m.Reason)
	}
	rows, err := core.StoreOf(store).Held().WithKey(ctx, m.Handler, m.Key)
	if err != nil {
		return m, in, err
	}
	i := slices.IndexFunc(rows, func(row heldstore.Original) bool { return row.Held.ID == m.ID && !row.Skipped })
	if i < 0 {
		return m, in, ErrNotFound
	}
	return m, executor.HeldInput(&rows[i].Held), nil
}

// correctionWarnings says in which ways a correction may not act as its original would have.
func correctionWarnings(
	ctx context.Context, db *sqldb.Database, original heldstore.Original, subject executor.Subject,
) (warnings []string, err error) {
	const query = "SELECT EXISTS (SELECT 1 FROM {entity_versions} WHERE consumer_name = ? AND entity = ? AND version >= ?)," +
		" EXISTS (SELECT 1 FROM {external_effects} WHERE consumer_name = ? AND message_key = ?)"
	var isStale, hasEffects bool
	h := original.Held
	err = db.QueryRowContext(ctx, db.Bind(query), h.Handler, subject.VersionedEntity, subject.Version, h.Handler, h.Key).
		Scan(&isStale, &hasEffects)
	if err != nil {
		return nil, err
	}
	_, hasSeparateLedger, err := audit.SeparateLedger.Get(ctx, db)

	keepsOrder := subject.Entity != "" && subject.Number == 0
	if keepsOrder && (original.Skipped || h.Entity == "") {
		warnings = append(warnings, "The original does not block its entity, so later events may have run already. "+
			"The correction then runs after them, out of order.")
	}
	if isStale {
		warnings = append(warnings, "Its entity has reached this version or a later one, "+
			"so the correction will be dropped as stale.")
	}
	const sameResults = " The correction gets their recorded results instead of new calls, " +
		"and fails if it passes other arguments."
	if hasEffects {
		warnings = append(warnings, "The ledger has external effects of the original."+sameResults)
	} else if hasSeparateLedger {
		warnings = append(warnings, "A ledger in another database may have external effects of the original."+sameResults)
	}
	return warnings, err
}

// comparedMessage is one of the two messages that an operator compares before confirming a correction.
type comparedMessage struct {
	Role string
	Message
	Content
}

// compared returns the original and its correction, or nothing if the plan is for another action.
func (p Plan) compared(ctx context.Context, store *deduplicator.Store) ([]comparedMessage, error) {
	if p.Action != Correct {
		return nil, nil
	}
	both := []comparedMessage{{Role: "Original"}, {Role: "Correction"}}
	for i, id := range []int64{p.Original, p.Messages[0].ID} {
		m, _, content, err := show(ctx, store, Filter{IDs: []int64{id}, capped: true})
		if err != nil {
			return nil, err
		}
		both[i].Message, both[i].Content = m, content
	}
	return both, nil
}

// correctionOffer is what is shown with a conflict: the id of the original that it may replace, or else why it may not.
type correctionOffer struct {
	Original int64
	Refusal  string
}

// offerCorrection returns the zero value unless m is held as a conflict.
func offerCorrection(ctx context.Context, store *deduplicator.Store, m Message) (correctionOffer, error) {
	if m.Reason != deduplicator.Conflict || m.Action != "" {
		return correctionOffer{}, nil
	}
	plan, err := previewCorrection(ctx, store, Filter{IDs: []int64{m.ID}})
	if errors.Is(err, ErrRefused) {
		return correctionOffer{Refusal: plain(err)}, nil
	}
	return correctionOffer{Original: plan.Original}, err
}
