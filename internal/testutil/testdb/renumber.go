package testdb

import (
	"fmt"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// RenumberHeld gives a held message an id that is free, as if a failover had set the sequence back before it was held.
func RenumberHeld(t testing.TB, db *sqldb.Database, from, to int64) {
	t.Helper()
	id := fmt.Sprint(to)
	if db.Dialect == sqldb.PostgreSQL { // Its identity column only takes the next value of the sequence.
		const sequence = "pg_get_serial_sequence('held_messages', 'id')"
		Exec(t, db.DB, fmt.Sprintf("SELECT setval(%s, %d, false)", sequence, to))
		defer Exec(t, db.DB, fmt.Sprintf("SELECT setval(%s, %d)", sequence, from))
		id = "DEFAULT"
	}
	Exec(t, db.DB, fmt.Sprintf("UPDATE held_messages SET id = %s WHERE id = %d", id, from))
}
