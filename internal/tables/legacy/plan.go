package legacy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// ErrUnsupported says that the old tables have data that this release cannot represent. Nothing has been changed.
var ErrUnsupported = errors.New("data of format 1 (release 1) cannot be imported")

// Config is what an import needs from the store.
type Config struct {
	DB *sqldb.Database

	// Cause returns the value by which held messages with this error are grouped.
	Cause func(errorText string) string

	// Warn reports data that is left behind.
	Warn func(text string)
}

// Plan is the part of the import that remains to be done. In most databases it is empty.
type Plan struct {
	config Config
	tables []table

	// leftovers says that a later release may have been running beside the old tables. They must then not keep the
	// service from starting, so what cannot be imported is only a warning.
	leftovers bool
}

// Inspect finds the old tables and checks their data. It changes nothing. It returns [ErrUnsupported] with all
// obstacles, or the database's error.
func Inspect(ctx context.Context, config Config) (*Plan, error) {
	p := &Plan{config: config}
	found, err := findTables(ctx, config.DB)
	if err != nil {
		return nil, err
	}
	current, err := config.DB.Catalog().Columns(ctx, config.DB.Table("held_messages"))
	if err != nil {
		return nil, err
	}
	if len(found) == 0 && len(current) == 0 {
		return p, p.checkPrefix(ctx)
	}
	p.leftovers = len(current) > 0 && !slices.ContainsFunc(found, func(t table) bool { return t.current != "" })
	var obstacles []string
	for _, t := range found {
		obstacle, err := p.add(ctx, t)
		switch {
		case p.leftovers && sqldb.PermissionDenied(err):
			p.leave(t, err.Error())
		case err != nil:
			return nil, fmt.Errorf("table %s: %w", config.DB.Prefix+t.name, err)
		case obstacle != "" && p.leftovers:
			p.leave(t, obstacle)
		case obstacle != "":
			obstacles = append(obstacles, "table "+config.DB.Prefix+t.name+": "+obstacle)
		}
	}
	if len(obstacles) > 0 {
		return nil, fmt.Errorf("%w, and nothing was changed; docs/operations/upgrading.md#importing-format-1 has the remedies:\n%s",
			ErrUnsupported, strings.Join(obstacles, "\n"))
	}
	return p, nil
}

// checkPrefix warns if a new store has a table prefix, while old tables exist without that prefix. It only warns,
// because those tables may be another service's.
func (p *Plan) checkPrefix(ctx context.Context) error {
	db := p.config.DB
	if db.Prefix == "" {
		return nil
	}
	found, err := findTables(ctx, &sqldb.Database{DB: db.DB, Dialect: db.Dialect})
	if len(found) > 0 {
		p.config.Warn(fmt.Sprintf("the tables of format 1 (release 1) lack the prefix %q and are not imported; "+
			"if they are this service's, remove deduplicator.Prefix, or processed messages take effect again", db.Prefix))
	}
	return err
}

// add puts a table into the plan, unless its rows have all been moved, or its data cannot be imported.
func (p *Plan) add(ctx context.Context, t table) (obstacle string, err error) {
	db := p.config.DB
	if t.emptied {
		var hasRows bool
		err := sqldb.Retry(ctx, 30*time.Second, func() error {
			return db.QueryRowContext(ctx, "SELECT EXISTS (SELECT 1 FROM "+db.Table(t.name)+")").Scan(&hasRows)
		})
		if err != nil || !hasRows {
			return "", err
		}
	}
	if t.check != nil {
		err = p.withTable(ctx, t, func(s session) (err error) {
			obstacle, err = t.check(s, ctx)
			return err
		})
	}
	if err == nil && obstacle == "" {
		p.tables = append(p.tables, t)
	}
	return obstacle, err
}

// IsEmpty reports whether there is nothing to import.
func (p *Plan) IsEmpty() bool { return len(p.tables) == 0 }

// Includes reports whether Run imports the table of that name.
func (p *Plan) Includes(name string) bool {
	return slices.ContainsFunc(p.tables, func(t table) bool { return t.name == name })
}

// Run imports the tables. Schema step 1 must have been applied. Several instances may call it at once; each returns
// when all is imported.
func (p *Plan) Run(ctx context.Context) error {
	for _, t := range p.tables {
		err := p.importTable(ctx, t)
		switch {
		case p.leftovers && sqldb.PermissionDenied(err):
			p.leave(t, err.Error())
		case err != nil:
			return fmt.Errorf("table %s: %w", p.config.DB.Prefix+t.name, err)
		}
	}
	return nil
}

func (p *Plan) importTable(ctx context.Context, t table) error {
	for {
		more := false
		err := p.withTable(ctx, t, func(s session) (err error) {
			more, err = t.advance(s, ctx)
			return err
		})
		if err != nil || !more {
			return err
		}
	}
}

// session is one part of the import, which runs under the migration lock.
type session struct {
	sqldb.Migration
	db    *sqldb.Database // for names only: statements go through the migration
	cause func(errorText string) string
}

// withTable calls do under the migration lock, unless another instance has converted the table meanwhile.
func (p *Plan) withTable(ctx context.Context, t table, do func(session) error) error {
	return p.config.DB.Migrate(ctx, func(m sqldb.Migration) error {
		old, err := t.exists(ctx, m.Catalog(), p.config.DB)
		if err != nil || !old {
			return err
		}
		return do(session{Migration: m, db: p.config.DB, cause: p.config.Cause})
	})
}

func (p *Plan) leave(t table, why string) {
	p.config.Warn(fmt.Sprintf("table %s of format 1 (release 1) is not imported: %s; see docs/operations/upgrading.md#importing-format-1",
		p.config.DB.Prefix+t.name, why))
}

// table is an old table, and how it is imported.
type table struct {
	name    string
	columns string // separated by spaces; the first is a key column, except in the outbox

	// current names a column that later releases need and the old table lacks, or is empty if there is no such column. A
	// table that has the column was converted, possibly by hand.
	current string

	emptied bool // The rows move to another table. If false, the table is converted in place.

	// check describes the data that cannot be imported, "" if there is none. It may be nil.
	check func(session, context.Context) (obstacle string, err error)

	// advance does the next part of the import, and reports whether another one follows.
	advance func(session, context.Context) (more bool, err error)
}

// tables is in the order of the import. Conversions come first, so that a missing permission shows before rows have
// moved. The exception is entity_sequences: see [session.checkParked]. processed_messages is used as it is.
var tables = []table{
	{
		name:    "producers",
		columns: "name epoch updated_at",
		advance: session.convertProducers,
	},
	{
		name:    "external_effects",
		columns: "consumer_name idempotency_key effect epoch state token lease_until result first_tried_at",
		check:   session.checkEffects,
		advance: session.convertEffects,
	},
	{
		name:    "entity_versions",
		columns: "consumer_name entity version fingerprint updated_at",
		current: "previous",
		check:   session.checkVersions,
		advance: session.convertVersions,
	},
	{
		name:    "producer_streams",
		columns: "consumer_name producer stream epoch highest seen updated_at",
		current: "entity",
		advance: session.convertStreams,
	},
	{
		name:    "produced_messages",
		columns: "consumer_name message_key ordinal topic uuid metadata payload created_at",
		emptied: true,
		check:   session.checkProduced,
		advance: session.moveProduced,
	},
	{
		name:    outboxTable,
		columns: "offset uuid created_at payload metadata",
		emptied: true,
		check:   session.checkOutbox,
		advance: session.moveOutbox,
	},
	{
		name:    "parked_messages",
		columns: "consumer_name entity epoch seq uuid metadata payload reason error attempts parked_at",
		emptied: true,
		check:   session.checkParked,
		advance: session.moveParked,
	},
	{
		name:    "entity_sequences",
		columns: "consumer_name entity epoch last_seq fingerprint state blocked_reason parked updated_at",
		current: "last_number",
		check:   session.checkSequences,
		advance: session.convertSequences,
	},
}

const outboxTable = "outbox_messages"

// findTables returns the tables that the database has in their old form.
func findTables(ctx context.Context, db *sqldb.Database) ([]table, error) {
	var found []table
	for _, t := range tables {
		old, err := t.exists(ctx, db.Catalog(), db)
		if err != nil {
			return nil, err
		}
		if old {
			found = append(found, t)
		}
	}
	return found, nil
}

// exists reports whether the table is there in its old form. An application's table of that name must not match.
func (t table) exists(ctx context.Context, catalog sqldb.Catalog, db *sqldb.Database) (bool, error) {
	want := strings.Fields(t.columns)
	columns, err := catalog.Columns(ctx, db.Table(t.name))
	if err != nil || !columns.Has(want...) || t.current != "" && columns.Has(t.current) {
		return false, err
	}
	if t.name == outboxTable {
		// Every table of watermill-sql has these columns, but only the old outbox has a lock table beside it.
		lock, err := catalog.Columns(ctx, db.Table(outboxTable+"_lock"))
		return len(lock) == 1 && lock.Has("id"), err
	}
	keys, err := catalog.KeyColumns(ctx, db.Table(t.name))
	return keys.Has(want[0]), err
}
