package legacy

import (
	"context"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// table is an old table, and how it is imported.
type table struct {
	name    string
	columns string // separated by spaces; the first is a key column, except in the outbox

	// current is a column without which later releases do not start, if the old table lacks one. A table that has it
	// was converted, possibly by hand.
	current string

	emptied bool // its rows move to another table; the others are converted in place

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
	if t.name == outboxTable { // Every table of watermill-sql has these columns, but only this one has a lock table.
		lock, err := catalog.Columns(ctx, db.Table(outboxTable+"_lock"))
		return len(lock) == 1 && lock.Has("id"), err
	}
	keys, err := catalog.KeyColumns(ctx, db.Table(t.name))
	return keys.Has(want[0]), err
}
