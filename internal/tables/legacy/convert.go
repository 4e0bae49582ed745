package legacy

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// rule finds rows that cannot be imported.
type rule struct {
	problem string
	query   string                  // selects a name for each row, and a value
	valid   func(value []byte) bool // tests a row's value; nil if all selected rows have the problem
}

func (s session) checkVersions(ctx context.Context) (string, error) {
	return s.violations(ctx, rule{
		problem: "a version above 2^62",
		query:   "SELECT entity, '' FROM {entity_versions} WHERE version > 4611686018427387904",
	})
}

func (s session) checkSequences(ctx context.Context) (string, error) {
	return s.violations(ctx,
		rule{problem: "a sequence epoch", query: "SELECT entity, '' FROM {entity_sequences} WHERE epoch > 0"},
		rule{problem: "a number above 2^62", query: "SELECT entity, '' FROM {entity_sequences} WHERE last_seq > 4611686018427387904"},
	)
}

func (s session) checkEffects(ctx context.Context) (string, error) {
	return s.violations(ctx, rule{
		problem: "a ledger epoch",
		query:   "SELECT idempotency_key, '' FROM {external_effects} WHERE epoch > 0",
	}, rule{
		problem: "a result that is not JSON",
		query:   "SELECT idempotency_key, result FROM {external_effects} WHERE state = 'succeeded' AND error IS NULL",
		valid:   json.Valid,
	})
}

func (s session) checkProduced(ctx context.Context) (string, error) {
	return s.violations(ctx, damagedMetadata("produced_messages"))
}

func (s session) checkOutbox(ctx context.Context) (string, error) {
	return s.violations(ctx, rule{
		problem: "a damaged envelope",
		query:   "SELECT uuid, payload FROM {outbox_messages}",
		valid: func(value []byte) bool {
			_, err := decodeForwarded(value)
			return err == nil
		},
	})
}

// checkParked accepts parked events only if entity_sequences is still in its old form. If that table was replaced by
// hand, a later release has gone on without the events, and applying them now could repeat what somebody has repaired.
func (s session) checkParked(ctx context.Context) (string, error) {
	sequences, err := s.Catalog().Columns(ctx, s.db.Table("entity_sequences"))
	if err != nil {
		return "", err
	}
	if !sequences.Has("last_seq") || sequences.Has("last_number") {
		return s.violations(ctx, rule{problem: "no old entity_sequences table", query: "SELECT entity, '' FROM {parked_messages}"})
	}
	return s.violations(ctx, damagedMetadata("parked_messages"),
		rule{problem: "a sequence epoch", query: "SELECT entity, '' FROM {parked_messages} WHERE epoch > 0"})
}

func damagedMetadata(table string) rule {
	return rule{
		problem: "damaged metadata",
		query:   "SELECT uuid, metadata FROM {" + table + "}",
		valid: func(value []byte) bool {
			metadata, err := envelope.Decode(value)
			return err == nil && metadata != nil
		},
	}
}

// violations describes the rows that break the rules, "" if there are none.
func (s session) violations(ctx context.Context, rules ...rule) (string, error) {
	var found []string
	for _, rule := range rules {
		count, example := 0, ""
		rows, err := s.QueryContext(ctx, s.db.Bind(rule.query))
		err = sqldb.EachRow(rows, err, func() error {
			var name string
			var value []byte
			err := rows.Scan(&name, &value)
			if rule.valid == nil || !rule.valid(value) {
				count, example = count+1, name
			}
			return err
		})
		if err != nil {
			return "", err
		}
		if count > 0 {
			found = append(found, fmt.Sprintf("rows with %s: %d, such as %.100q", rule.problem, count, example))
		}
	}
	return strings.Join(found, "; "), nil
}

// Tables whose names are still in use are converted in place, which keeps their owner and grants.

func (s session) convertProducers(ctx context.Context) (more bool, err error) {
	return false, s.alter(ctx, "producers", "DROP COLUMN updated_at")
}

func (s session) convertEffects(ctx context.Context) (more bool, err error) {
	err = s.Run(ctx, s.db.Bind("CREATE INDEX {index:external_effects_age} ON {external_effects} (first_tried_at)"))
	if err != nil {
		return false, err
	}
	return false, s.alter(ctx, "external_effects", "DROP COLUMN epoch", "ADD COLUMN legacy_keys boolean")
}

func (s session) convertVersions(ctx context.Context) (more bool, err error) {
	changes := []string{"DROP COLUMN fingerprint", "DROP COLUMN updated_at", "ADD COLUMN previous bigint"}
	if s.db.Dialect == sqldb.PostgreSQL {
		changes = append(changes, "SET (fillfactor = 50)")
	}
	return false, s.alter(ctx, "entity_versions", changes...)
}

func (s session) convertSequences(ctx context.Context) (more bool, err error) {
	return false, s.alter(ctx, "entity_sequences", "DROP COLUMN epoch", "DROP COLUMN fingerprint", "DROP COLUMN state",
		"DROP COLUMN blocked_reason", "DROP COLUMN parked", "DROP COLUMN updated_at", "RENAME COLUMN last_seq TO last_number")
}

// convertStreams shrinks each stream's bitmap of seen message numbers from 1,024 bits to the newest 63, which are the
// low bits of the bitmap's first word.
func (s session) convertStreams(ctx context.Context) (more bool, err error) {
	err = s.Run(ctx, s.db.Bind("ALTER TABLE {producer_streams} ADD COLUMN newest bigint NOT NULL DEFAULT 0;"+
		"UPDATE {producer_streams} SET newest = ("+firstWord(s.db.Dialect)+") & 9223372036854775807"))
	if err != nil {
		return false, err
	}
	return false, s.alter(ctx, "producer_streams", "DROP COLUMN seen", "DROP COLUMN updated_at",
		"RENAME COLUMN newest TO seen", "RENAME COLUMN stream TO entity")
}

// firstWord returns the SQL for the first eight bytes of the column seen, as a big-endian integer.
func firstWord(dialect sqldb.Dialect) string {
	switch dialect {
	case sqldb.PostgreSQL:
		return "('x' || encode(substr(seen, 1, 8), 'hex'))::bit(64)::bigint"
	case sqldb.MySQL:
		return "CAST(CONV(HEX(LEFT(seen, 8)), 16, 10) AS UNSIGNED)"
	default:
		// SQLite cannot parse hexadecimal text, so build the number digit by digit.
		digits := make([]string, 16)
		for i := range digits {
			digits[i] = fmt.Sprintf("(instr('123456789ABCDEF', substr(hex(seen), %d, 1)) << %d)", i+1, 60-4*i)
		}
		return strings.Join(digits, " | ")
	}
}

// alter makes all changes or none: in one statement on MySQL, and elsewhere in the migration's transaction.
func (s session) alter(ctx context.Context, table string, changes ...string) error {
	if s.db.Dialect == sqldb.MySQL {
		changes = []string{strings.Join(changes, ", ")}
	}
	for _, change := range changes {
		if _, err := s.ExecContext(ctx, "ALTER TABLE "+s.db.Table(table)+" "+change); err != nil {
			return err
		}
	}
	return nil
}
