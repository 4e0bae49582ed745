package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"os"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/examples/pgx/sqlc"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

// newShop returns a shop whose outbox does not run, so its events stay in the table.
func newShop(t *testing.T) (_ shop, _ *deduplicator.Store, observer *sql.DB) {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	observer = database.Open(t)
	testdb.Exec(t, observer, string(testdb.Must(os.ReadFile("schema.sql"))(t)))
	pool := testdb.Must(pgxpool.New(t.Context(), database.DSN))(t)
	t.Cleanup(pool.Close)
	store, db := testdb.Must(pgxstore.Open(t.Context(), pool))(t), pgxstore.JoinPool(pool)
	outbox := deduplicator.NewOutbox(store, gochannel.NewGoChannel(gochannel.Config{}, nil))
	bus := testdb.Must(cqrs.NewEventBusWithConfig(outbox.SharedPublisher(), busConfig))(t)
	return shop{db: db, queries: sqlc.New(db), bus: bus}, store, observer
}

func newOrder() *message.Message {
	id := watermill.NewUUID()
	return message.NewMessage(id, must(json.Marshal(OrderPlaced{EventID: id, OrderID: id, Product: "apple"})))
}

func TestReserveFollowsTheRulesForHandlers(t *testing.T) {
	t.Parallel()
	s, store, observer := newShop(t)
	testdb.Exec(t, observer, "UPDATE stock SET quantity = 100000")

	handlertest.Test(t, store.DB(), s.reserve, newOrder, "SELECT SUM(quantity) FROM stock")
	handlertest.Test(t, store.DB(), s.reserve, newOrder, "SELECT COUNT(*) FROM output_messages")
	handlertest.TestOverlap(t, store.DB(), s.reserve, newOrder, "SELECT SUM(quantity) FROM stock")
}

func TestHelperKeepsWritesEventsAndHooksOnlyOfWorkThatCommits(t *testing.T) {
	t.Parallel()
	s, store, observer := newShop(t)
	var hooks atomic.Int32
	failAndSucceed := func(ctx context.Context) {
		for _, result := range []error{errOutOfStock, nil} {
			assert.Equal(t, result, s.inTx(ctx, func(ctx context.Context, _ *sqlc.Queries) error {
				_, err := s.queries.TakeStock(ctx, "apple") // The context is enough to join the transaction.
				assert.NoError(t, err)
				assert.NoError(t, s.bus.Publish(ctx, OrderViewed{}))
				middleware.AfterCommit(ctx, func() { hooks.Add(1) })
				return result
			}))
		}
	}
	wantCommitted := func(n int) {
		t.Helper()
		testdb.Want(t, observer, 10-n, "SELECT quantity FROM stock")
		testdb.Want(t, observer, n, "SELECT COUNT(*) FROM output_messages")
		require.EqualValues(t, n, hooks.Load())
	}

	failAndSucceed(t.Context()) // as in a request
	wantCommitted(1)

	events := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router, attempts := message.NewDefaultRouter(watermill.NopLogger{}), 0
	router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, eventID))(t))
	router.AddConsumerHandler("stock", "orders", events, func(msg *message.Message) error {
		failAndSucceed(msg.Context())
		if attempts++; attempts == 1 {
			return assert.AnError
		}
		return nil
	})
	routers.Run(t, router)
	wait.Publish(t, events, "orders", newOrder())
	require.Greater(t, attempts, 1, "the first attempt must have failed")
	wantCommitted(2)
}
