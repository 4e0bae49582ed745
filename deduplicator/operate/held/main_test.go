package main

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestHeldFindsTheDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		if _, err := open(t.Context(), database.DSN, "Shop_"); err == nil {
			t.Error("it creates the tables of a service that there is not")
		}
		testdb.Must(deduplicator.Open(t.Context(), database.Open(t), deduplicator.Prefix("Shop_")))(t)
		store := testdb.Must(open(t.Context(), database.DSN, "Shop_"))(t)
		if code := operate.Command(t.Context(), store, []string{"list", "--json"}); code != 0 {
			t.Errorf("exit code %d", code)
		}
		_ = store.Database().Close()
	})
}
