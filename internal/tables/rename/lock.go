package rename

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
)

// Names are the two names of a rename, as they are stored.
type Names struct {
	From string `json:"from"`
	To   string `json:"to"`
}

func (n Names) String() string { return n.From + " to " + n.To }

// Lock is an unfinished rename. It is stored as a mark for each of the names, and outlasts the process that has set it.
//
// A rename sets the marks and then looks for heartbeats. An instance sends a heartbeat and then looks for a mark. So at
// least one of them sees the other.
type Lock struct {
	Names

	// Moving says that the rename has passed its checks, and may have moved rows. The checks cannot be repeated then.
	Moving bool `json:"moving"`
}

const markKind = "unfinished rename"

// ErrRefused is wrapped by the errors of a rename that would be unsafe.
var ErrRefused = errors.New("refused")

var errOvertaken = fmt.Errorf("%w: another process is working on this rename; run the command again", ErrRefused)

func markOf(name string) audit.Mark { return audit.Mark{Kind: markKind, Subject: name} }

func (l Lock) marks() []audit.Mark { return []audit.Mark{markOf(l.From), markOf(l.To)} }

func (l Lock) value() string {
	encoded, _ := json.Marshal(l) // Strings can always be encoded.
	return string(encoded)
}

// Remedy says how to end the rename.
func (l Lock) Remedy() string {
	return fmt.Sprintf("the rename of handler %q to %q is unfinished; run held rename-handler with these names again", l.From, l.To)
}

func lockOn(ctx context.Context, db *sqldb.Database, name string) (l Lock, isSet bool, err error) {
	value, isSet, err := markOf(name).Get(ctx, db)
	if isSet {
		err = json.Unmarshal([]byte(value), &l)
	}
	return l, isSet, err
}

// Unfinished returns all renames that are unfinished.
func Unfinished(ctx context.Context, db *sqldb.Database) ([]Lock, error) {
	values, err := audit.Marks(ctx, db, markKind)
	slices.Sort(values)
	values = slices.Compact(values)
	locks := make([]Lock, len(values))
	for i, value := range values {
		err = errors.Join(err, json.Unmarshal([]byte(value), &locks[i]))
	}
	return locks, err
}

// Admit returns an error if a handler must not run because of an unfinished rename: it would miss keys, and repeat their
// effects. It returns [errs.ErrUnavailable] if it cannot tell.
func Admit(ctx context.Context, db *sqldb.Database, handler string) error {
	l, isSet, err := lockOn(ctx, db, sqldb.EncodeKey(handler))
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errs.ErrUnavailable, err)
	case isSet:
		return errors.New("deduplicator: " + l.Remedy())
	}
	return nil
}

// Join is [membership.Registry.Join] followed by [Admit].
func Join(ctx context.Context, db *sqldb.Database, registry *membership.Registry, handler, topic string) (*membership.Member, error) {
	member, err := registry.Join(ctx, handler, topic)
	if err != nil {
		return nil, err
	}
	if err := Admit(ctx, db, handler); err != nil {
		member.Leave()
		return nil, err
	}
	return member, nil
}

// Find returns how far a rename has come, and whether it has begun. It returns [ErrRefused] if a different rename has
// locked one of the names.
func Find(ctx context.Context, db *sqldb.Database, names Names) (l Lock, hasBegun bool, err error) {
	l.Names = names
	for _, name := range []string{names.From, names.To} {
		found, isSet, err := lockOn(ctx, db, name)
		if err != nil {
			return l, false, err
		}
		if isSet && found.Names != names {
			return l, false, fmt.Errorf("%w: %s first", ErrRefused, found.Remedy())
		}
		l.Moving, hasBegun = l.Moving || found.Moving, hasBegun || isSet
	}
	return l, hasBegun, nil
}

// Acquire locks both names, or takes over the lock of an earlier attempt. It returns the errors of [Find].
func Acquire(ctx context.Context, db *sqldb.Database, names Names) (Lock, error) {
	l := Lock{Names: names}
	for _, mark := range l.marks() {
		if err := mark.Set(ctx, db, l.value()); err != nil {
			return l, err
		}
	}
	l, _, err := Find(ctx, db, names)
	return l, err
}

// Cancel unlocks the names, unless rows may have moved.
func (l Lock) Cancel(ctx context.Context, db *sqldb.Database) error {
	checking := Lock{Names: l.Names}.value()
	return errors.Join(markOf(l.From).Clear(ctx, db, checking), markOf(l.To).Clear(ctx, db, checking))
}

// BeginMoving records that the checks have passed. From then on only [Lock.Finish] unlocks the names.
func (l Lock) BeginMoving(ctx context.Context, tx audit.Tx) error {
	for _, mark := range l.marks() {
		replaced, err := mark.Replace(ctx, tx, Lock{Names: l.Names}.value(), Lock{Names: l.Names, Moving: true}.value())
		if err != nil || !replaced {
			return cmp.Or(err, errOvertaken)
		}
	}
	return nil
}

// Finish unlocks the names after all rows have moved.
func (l Lock) Finish(ctx context.Context, tx audit.Tx) error {
	for _, mark := range l.marks() {
		if err := mark.Remove(ctx, tx, Lock{Names: l.Names, Moving: true}.value()); err != nil {
			return err
		}
	}
	return nil
}
