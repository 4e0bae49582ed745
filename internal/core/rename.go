package core

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/rename"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// RenameAction is the action of a rename in the audit log.
const RenameAction = "rename-handler"

// RenamedTables returns all tables that follow a handler's new name. A table with a handler's name that is missing here
// fails TestRenameCoversEveryTableWithAHandler.
func RenamedTables() []rename.Table {
	return slices.Concat([]rename.Table{
		// The later time keeps a key for as long as either name needs it.
		{Name: "processed_messages", Cursor: "message_key", Key: []string{"message_key"}, Higher: "processed_at"},
		{Name: "suspect_messages", Cursor: "message_key", Key: []string{"message_key"}, Higher: "attempts"},
		{Name: "trail", Cursor: "entity", Key: []string{"entity", "done_at", "message_key"}},
		{Name: "entity_versions", Cursor: "entity", Key: []string{"entity"}, Higher: "version"},
		{Name: "entity_sequences", Cursor: "entity"},
		{Name: "producer_streams", Cursor: "producer"},
		{Name: "handler_controls", Cursor: "consumer_name", Higher: "paused"},
		{Name: "handler_rests", Cursor: "consumer_name", Higher: "rests_until"},
		// Their idempotency keys stay those of the old name. They move so that Retention deletes them.
		{Name: "external_effects", Cursor: "idempotency_key"},
	}, heldstore.RenamedTables(), outbox.RenamedTables())
}

// RenamePlan is what a rename would do.
type RenamePlan struct {
	rename.Names
	Rows     []TableRows // of the old name
	HasBegun bool        // An earlier attempt was interrupted.

	// Silent are the hosts of instances that have stopped their heartbeats without leaving. They have crashed, or are cut
	// off from the database.
	Silent []string

	tables []rename.Table // those that the database has
}

// TableRows is how many rows a name has in a table.
type TableRows struct {
	Table string
	Rows  int
}

// PlanRename checks a rename and changes nothing. It returns [rename.ErrRefused] if the rename is unsafe.
func (s Engine) PlanRename(ctx context.Context, from, to string) (RenamePlan, error) {
	p := RenamePlan{Names: rename.Names{From: sqldb.StoredKey(from), To: sqldb.StoredKey(to)}}
	if from == "" || to == "" || p.From == p.To {
		return p, fmt.Errorf("%w: a rename needs two different names, got %s and %s", rename.ErrRefused, quote(from), quote(to))
	}
	lock, hasBegun, err := rename.Find(ctx, s.db, p.Names)
	if err != nil {
		return p, err
	}
	p.HasBegun = hasBegun
	p.Silent, err = s.checkStopped(ctx, p.Names)
	if err != nil {
		return p, err
	}
	p.tables, err = s.presentTables(ctx)
	if err != nil {
		return p, err
	}
	p.Rows, err = s.countRows(ctx, p.tables, p.From)
	if err != nil || lock.Moving {
		return p, err
	}
	return p, s.checkRenamedRows(ctx, p.Names)
}

// presentTables asks the database and not SchemaStep: a table that this role may not use must fail the rename.
func (s Engine) presentTables(ctx context.Context) ([]rename.Table, error) {
	step, err := s.recordedStep(ctx)
	if err != nil {
		return nil, err
	}
	if step > LatestSchemaStep() {
		return nil, fmt.Errorf("%w: the database is at schema step %d, and this program knows only the tables of %d steps; "+
			"use the service's release", rename.ErrRefused, step, LatestSchemaStep())
	}
	var present []rename.Table
	for _, table := range RenamedTables() {
		keys, err := s.db.Catalog().KeyColumns(ctx, s.db.Table(table.Name))
		if err != nil {
			return nil, err
		}
		if keys.Has("consumer_name") || slices.ContainsFunc(schemaSteps(s.db.Dialect)[:s.SchemaStep()], creates(table.Name)) {
			present = append(present, table)
		}
	}
	return present, nil
}

func creates(name string) func(schemaStep) bool {
	return func(step schemaStep) bool {
		return slices.ContainsFunc(step.tables(), func(t schemaTable) bool { return t.name == name })
	}
}

// countRows leaves out the tables in which the name has no rows.
func (s Engine) countRows(ctx context.Context, tables []rename.Table, name string) ([]TableRows, error) {
	var all []TableRows
	for _, table := range tables {
		rows, err := table.Count(ctx, s.db, name)
		if err != nil {
			return nil, err
		}
		if rows > 0 {
			all = append(all, TableRows{Table: s.db.Prefix + table.Name, Rows: rows})
		}
	}
	return all, nil
}

// Rename does what [Engine.PlanRename] has planned, and repeats its checks once neither name can start. After an error
// either nothing has changed, or both names stay locked until a later call finishes the rename.
func (s Engine) Rename(ctx context.Context, p RenamePlan, person, note string) error {
	entry := &audit.Entry{Action: RenameAction, Person: person, Note: note, Selection: p.String()}
	lock, err := s.lockNames(ctx, p.Names, entry)
	if err != nil {
		return errors.Join(err, s.CancelRename(ctx, p.Names))
	}
	for _, table := range p.tables {
		if err := table.Move(ctx, s.db, entry, p.Names); err != nil {
			return fmt.Errorf("%w; %s", err, lock.Remedy())
		}
	}
	if err := s.checkNothingIsLeft(ctx, p); err != nil {
		return fmt.Errorf("%w; %s", err, lock.Remedy())
	}
	return entry.Record(ctx, s.db, func(tx audit.Tx) error { return lock.Finish(ctx, tx) })
}

// CancelRename unlocks the names of a rename that has moved nothing, and otherwise does nothing.
func (s Engine) CancelRename(ctx context.Context, names rename.Names) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	return rename.Lock{Names: names}.Cancel(ctx, s.db)
}

func (s Engine) lockNames(ctx context.Context, names rename.Names, entry *audit.Entry) (rename.Lock, error) {
	lock, err := rename.Acquire(ctx, s.db, names)
	if err != nil {
		return lock, err
	}
	if _, err := s.checkStopped(ctx, names); err != nil || lock.Moving {
		return lock, err
	}
	if err := s.checkRenamedRows(ctx, names); err != nil {
		return lock, err
	}
	return lock, entry.Record(ctx, s.db, func(tx audit.Tx) error { return lock.BeginMoving(ctx, tx) })
}

// checkNothingIsLeft notices an instance that ignores the lock: one of an earlier release, or a plain middleware that
// has not looked for it yet.
func (s Engine) checkNothingIsLeft(ctx context.Context, p RenamePlan) error {
	if _, err := s.checkStopped(ctx, p.Names); err != nil {
		return err
	}
	left, err := s.countRows(ctx, p.tables, p.From)
	if len(left) > 0 {
		return fmt.Errorf("%w: %s has new rows in %s, so a process still uses that name; stop it",
			rename.ErrRefused, quote(p.From), left[0].Table)
	}
	return err
}
