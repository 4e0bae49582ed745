package middleware_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestOnlyThePlainMiddlewaresRunWithoutALaterSchemaStep(t *testing.T) {
	t.Parallel()
	for table, step := range map[string]string{"entity_lanes": "2", "scheduled_messages": "4"} {
		t.Run(table, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) {
				db := database.Open(t)
				testdb.Exec(t, db, "CREATE TABLE "+table+" (id integer PRIMARY KEY, body varchar(100))")
				r := asPlain(newRigOn(t, db))
				r.open(db, deduplicator.Retention(time.Hour, func(*message.Message) (time.Time, error) { return time.Now(), nil }))

				ctx, cancel := context.WithTimeout(t.Context(), wait.Limit())
				defer cancel()
				outbox := deduplicator.NewOutbox(r.store, &r.out)
				_, withOutbox := middleware.NewDeduplication(r.store, byID, middleware.Outbox(outbox))
				for _, err := range []error{withOutbox, outbox.Run(ctx), deduplicate(r.store, byID)(newRouter(t))} {
					require.ErrorIs(t, err, deduplicator.ErrSchema)
					require.ErrorContains(t, err, "need schema step "+step)
					require.ErrorContains(t, err, "rename that table")
				}

				must(ledger.New(t.Context(), r.store, testdb.Open(t, testdb.SQLite), ""))(t)
				r.consume(effect, r.deduplication(middleware.Trail(), middleware.RejectReplayed()), r.staleRejection())
				r.deliverAndWantAck(change("2", "a", 2, "paid"), change("2", "a", 2, "paid"), change("1", "a", 1, "placed"))
				r.wantEffects("2")
				must(r.store.Clean(t.Context(), "stock"))(t)
				noError(t, deduplicator.ForgetEntity(t.Context(), r.store, "stock", "a"))

				testdb.Exec(t, db, "ALTER TABLE "+table+" RENAME TO own_table")
				r.open(db)
				noError(t, deduplicate(r.store, byID)(newRouter(t)))
			})
		})
	}
}
