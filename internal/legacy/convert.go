package legacy

import (
	"context"
	"fmt"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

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

// convertStreams keeps the newest 63 of the 1,024 numbers in each window: the low bits of its first word.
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
	default: // SQLite cannot parse hexadecimal text.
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
