package schema_test

import (
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// An interrupted CREATE INDEX CONCURRENTLY leaves an index that has the name, and that no query uses.
func TestInvalidAgeIndexGetsAWarning(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.PGX)
	warnings := func() string {
		store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.Retention(time.Hour)))(t)
		return strings.Join(store.Warnings(), "\n")
	}
	if got := warnings(); strings.Contains(got, "processed_messages_age") {
		t.Errorf("a valid index gets a warning: %s", got)
	}
	testdb.Exec(t, db, "DROP INDEX processed_messages_age")
	testdb.Exec(t, db, "INSERT INTO processed_messages (consumer_name, message_key) VALUES ('stock', '1'), ('stock', '2')")
	const failing = "CREATE UNIQUE INDEX CONCURRENTLY processed_messages_age ON processed_messages (consumer_name)"
	if _, err := db.ExecContext(t.Context(), failing); err == nil {
		t.Fatal("the index was built")
	}
	if got := warnings(); !strings.Contains(got, "REINDEX INDEX CONCURRENTLY") {
		t.Errorf("the warnings lack the remedy: %q", got)
	}
}
