package schema_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/schema"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestMinimalStoreHasTwoTablesUntilTheOptionIsRemoved(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db := database.Open(t)
		var instances sync.WaitGroup
		for range 4 {
			instances.Go(func() {
				if _, err := deduplicator.Open(t.Context(), db, deduplicator.MinimalTables()); err != nil {
					t.Error(err)
				}
			})
		}
		instances.Wait()
		works(t, open(t, db, deduplicator.MinimalTables()))
		wantTables(t, database, "entity_versions", "processed_messages")

		open(t, db)
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM processed_messages")
		if step := open(t, db, deduplicator.MinimalTables()).SchemaStep(); step != schema.Latest() {
			t.Errorf("the option has reduced a full store to step %d", step)
		}
	})
}

func TestMinimalStoreRunsOnItsPrintedSchemaBesideAnApplicationsTables(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		admin, opts := database.Open(t), []deduplicator.Option{deduplicator.MinimalTables(), deduplicator.Retention(day)}
		for _, statement := range sqldb.Statements(must(deduplicator.Schema(deduplicator.Dialect(database.Driver.Dialect), opts...))(t)) {
			exec(t, admin, statement)
		}
		wantTables(t, database, "entity_versions", "processed_messages")
		for _, table := range []string{"actions", "held_messages", "external_effects", "schema_steps"} {
			exec(t, admin, "CREATE TABLE "+table+" (title text)")
		}
		db, _ := withoutDDL(t, database)
		works(t, open(t, db, deduplicator.MinimalTables()))
		must(open(t, db, opts...).Clean(t.Context(), "stock"))(t)
	})
}

func TestRefusalOfAnApplicationsTableWarnsIfAPrefixWouldAbandonKeys(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	exec(t, db, "CREATE TABLE actions (title text)")
	_, err := deduplicator.Open(t.Context(), db)
	require.ErrorIs(t, err, deduplicator.ErrSchema)
	require.NotContains(t, err.Error(), "abandon", "there is no store yet")

	works(t, open(t, db, deduplicator.MinimalTables()))
	wantOpenRefused(t, db, deduplicator.ErrSchema, "table actions", "abandon", "rename")

	exec(t, db, "ALTER TABLE actions RENAME TO own_actions")
	open(t, db)
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM processed_messages")
}

func TestMinimalStoreWithDataRefusesAMissingTable(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	works(t, open(t, db, deduplicator.MinimalTables()))
	exec(t, db, "DROP TABLE entity_versions")
	_, err := deduplicator.Open(t.Context(), db, deduplicator.MinimalTables())
	if !errors.Is(err, deduplicator.ErrSchema) || !strings.Contains(err.Error(), "entity_versions") {
		t.Errorf("got %v, want ErrSchema with the table", err)
	}
}

func TestMinimalStoreStaysInItsSchemaWhenTheSearchPathChanges(t *testing.T) {
	t.Parallel()
	home, other := testdb.Create(t, testdb.PGX), testdb.Create(t, testdb.PGX)
	open(t, home.Open(t), deduplicator.MinimalTables())
	db := home.With(t, "search_path", other.Name+","+home.Name).Open(t)
	open(t, db, deduplicator.MinimalTables())
	open(t, db)
	wantTables(t, other)
}

func TestMinimalStoreKeepsItsTablesWhenALaterSchemaGetsAFullStore(t *testing.T) {
	t.Parallel()
	home, shared := testdb.Create(t, testdb.PGX), testdb.Create(t, testdb.PGX)
	db, other := home.With(t, "search_path", home.Name+","+shared.Name).Open(t), shared.Open(t)
	open(t, db, deduplicator.MinimalTables())
	open(t, other)

	works(t, open(t, db, deduplicator.MinimalTables()))
	wantTables(t, home, "entity_versions", "processed_messages")

	open(t, db)
	testdb.Want(t, home.Open(t), schema.Latest(), "SELECT MAX(step) FROM schema_steps")
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM processed_messages")
	testdb.Want(t, other, 0, "SELECT COUNT(*) FROM processed_messages")
}

func TestLastTableEndsTheFirstStep(t *testing.T) {
	t.Parallel()
	for _, dialect := range []sqldb.Dialect{sqldb.PostgreSQL, sqldb.MySQL, sqldb.SQLite} {
		if tables := schema.Tables(dialect, 1); tables[len(tables)-1] != schema.LastTable {
			t.Errorf("%s creates %v", dialect, tables)
		}
	}
}

// On MySQL, another instance's first start creates one table after the other.
func TestMinimalStoreThatIsBeingCreatedGetsNoWarning(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	creates := sqldb.Statements(must(deduplicator.Schema(deduplicator.MySQL, deduplicator.MinimalTables()))(t))
	exec(t, db, creates[0])
	hasOtherFinished := false
	hooked := testdb.Hook(t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Statement && strings.Contains(e.Query, "GET_LOCK") {
			exec(t, db, creates[1]) // The other instance finishes before it releases the lock.
			hasOtherFinished = true
		}
		return nil
	})
	if warnings := strings.Join(open(t, hooked, deduplicator.MinimalTables()).Warnings(), "\n"); strings.Contains(warnings, "was missing") {
		t.Errorf("a first start gets the warning %q", warnings)
	}
	require.True(t, hasOtherFinished, "the start has not met the other instance")
}
