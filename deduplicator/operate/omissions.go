package operate

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// result is what an action has done.
type result struct {
	changed int
	left    int       // messages that it has selected, but not changed
	omitted omissions // chosen messages that it has not changed

	released int          // those of changed that a skip has let run: see [audit.Released]
	due      []dueMessage // those of changed that are to run now
	isOutput bool
}

// omission is a message that the operator has chosen, and that an action leaves out.
type omission struct {
	id    int64
	label string // empty if only the id is known
	why   string // a sentence that names the message by its id

	isMissing  bool // No message with this id matches the selection.
	isRefused  bool // The action would be wrong for it, so [Do] returns an error.
	isHarmless bool // It needs the action no longer, so the command does not fail for it.
}

func (o omission) String() string {
	if o.label == "" {
		return o.why
	}
	return o.label + ": " + o.why
}

type omissions []omission

// Sentences names the first page of the messages, and counts the others.
func (all omissions) Sentences() []string {
	var sentences []string
	for _, o := range all[:min(len(all), pageSize)] {
		sentences = append(sentences, line(o.String()))
	}
	if more := len(all) - len(sentences); more > 0 {
		sentences = append(sentences, "and "+count(more, "more message"))
	}
	return sentences
}

func (all omissions) String() string { return strings.Join(all.Sentences(), "; ") }

func (all omissions) refused() omissions {
	return slices.DeleteFunc(slices.Clone(all), func(o omission) bool { return !o.isRefused })
}

func (all omissions) areHarmless() bool {
	return !slices.ContainsFunc(all, func(o omission) bool { return !o.isHarmless })
}

// asError returns nil if there are none. It wraps [ErrNotFound] if all messages are missing, or else [ErrRefused].
func (all omissions) asError() error {
	switch {
	case len(all) == 0:
		return nil
	case slices.ContainsFunc(all, func(o omission) bool { return !o.isMissing }):
		return &omissionError{ErrRefused, all}
	}
	return &omissionError{ErrNotFound, all}
}

// omissionError lets a page list the messages for which an action has failed.
type omissionError struct {
	kind    error
	omitted omissions
}

func (e *omissionError) Error() string { return e.kind.Error() + ": " + e.omitted.String() }
func (e *omissionError) Unwrap() error { return e.kind }

// labels say, by id, how the operator has seen messages. Without them, a message that is gone could not be named.
type labels map[int64]string

func labelsOf(messages []Message) labels {
	all := labels{}
	for _, m := range messages {
		all[m.ID] = m.label()
	}
	return all
}

func (m Message) label() string { return short(m.title(), 80) }

// without returns the ids that are not among others, in their order and each once.
func without(ids, others []int64) (rest []int64) {
	isKnown := make(map[int64]bool, len(others))
	for _, id := range others {
		isKnown[id] = true
	}
	for _, id := range ids {
		if !isKnown[id] {
			isKnown[id], rest = true, append(rest, id)
		}
	}
	return rest
}

// explain says, by their present state, why the plan's action leaves out messages. The errors in refused, by id, take
// precedence. A message that could be changed now gets the explanation otherwise.
func (p Plan) explain(
	ctx context.Context, db *sqldb.Database, ids []int64, refused map[int64]error, otherwise omission,
) (omissions, error) {
	stored := map[int64]Message{}
	for _, isSkipped := range []bool{false, true} {
		messages, err := withIDs(ctx, db, isSkipped, ids)
		if err != nil {
			return nil, err
		}
		for _, m := range messages {
			stored[m.ID] = m
		}
	}
	firstOfLane := map[queueKey]int64{}
	var all omissions
	for _, id := range ids {
		m, isStored := stored[id]
		lane, isSkipped := queueKey{m.Handler, m.Entity}, m.Action != ""
		if _, isKnown := firstOfLane[lane]; !isKnown && m.Entity != "" && !isSkipped {
			first, err := firstHeldID(ctx, db, m)
			if err != nil {
				return nil, err
			}
			firstOfLane[lane] = first
		}
		var o omission
		switch {
		case refused[id] != nil:
			o = omission{why: refused[id].Error(), isRefused: true}
		case !isStored || p.Filter.seen.isAnother(id, m.HeldAt):
			isStored = false
			o = omission{why: "is no longer stored: it was processed or erased", isMissing: true}
		case isSkipped && !p.Filter.Skipped && p.Action == Erase:
			o = omission{why: "is skipped; erase it apart from the held messages", isMissing: true}
		case isSkipped && !p.Filter.Skipped:
			o = omission{why: "was skipped or dropped already", isMissing: true, isHarmless: p.Action == Skip}
		case !isSkipped && p.Filter.Skipped:
			o = omission{why: "is held, and not skipped", isMissing: true, isHarmless: p.Action == Restore}
		default:
			o = cmp.Or(p.obstacle(m, firstOfLane[lane]), otherwise)
		}
		o.id, o.label = id, p.Filter.labels[id]
		if isStored {
			o.label = m.label()
		}
		if !o.isRefused {
			o.why = fmt.Sprint("message ", id, " ", o.why)
			// A retry gives nothing up, and what it leaves out runs in its turn.
			o.isHarmless = o.isHarmless || p.Action == Retry
		}
		all = append(all, o)
	}
	return all, nil
}

// obstacle returns what keeps the action from a message in the plan's table, or the zero value. First is the id of the
// first held message of its entity, or 0.
func (p Plan) obstacle(m Message, first int64) omission {
	isBlocked := !p.Filter.Skipped && first != 0 && first != m.ID
	switch {
	case p.Filter.Reason != "" && p.Filter.Reason != m.Reason && p.Filter.Reason != m.shownReason(),
		p.Filter.safeOnly && isRisky(m.Reason):
		return omission{why: "is now held as " + string(m.Reason) + "; look at it again", isMissing: true}
	case p.Action == Drop && m.Event == 0:
		return omission{why: "has no number by which another one could take its place; skip it"}
	case isBlocked && p.inRow() && slices.Contains(p.Filter.IDs, first):
		return omission{why: "is blocked by an earlier message of " + m.Entity + " that stays; handle that one first"}
	case isBlocked:
		return omission{why: fmt.Sprintf("is blocked by %d of %s; handle that one first", first, m.Entity)}
	}
	return omission{}
}

// These explain a message for which nothing else is found: before an action, and after it.
var (
	unselected = omission{why: "does not match the rest of the selection", isMissing: true}
	inFlight   = omission{why: "was in flight, and is unchanged; repeat the action"}
)
