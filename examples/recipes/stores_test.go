package recipes

import (
	"context"
	"database/sql"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestWriteThroughTheJoinedHandleCommitsOnce(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	db, store, err := openJoined(t.Context(), s.db)
	s.useStore(store, err)
	t.Cleanup(func() { testdb.NoError(t, db.Close()) })
	s.protect()
	s.addHandler("stock", func(msg *message.Message) error {
		_, err := db.ExecContext(msg.Context(), "INSERT INTO reservations VALUES ($1)", string(msg.Payload))
		return err
	})
	s.run()
	s.deliver("stock", event("1", "apple"), event("1", "apple"))
	s.awaitValue("apple", selectReservations)
}

func TestEachHandlerRunsAtItsStoresLevel(t *testing.T) {
	t.Parallel()
	s := newService(t, "CREATE TABLE reservations (item text, level text DEFAULT current_setting('transaction_isolation'))")
	s.setUp(func() { require.NoError(t, addStorePerLevel(t.Context(), s.db, s.router, s.publisher, s.subscriber)) })
	s.addHandler("stock", reserve)
	s.addHandler("mail", reserve)
	s.run()
	for _, topic := range []string{"mail", "stock"} {
		s.deliver(topic, event("1", topic), event("1", topic))
	}
	s.awaitValue("read committed, repeatable read", "SELECT string_agg(level, ', ' ORDER BY item) FROM reservations")
}

// aged returns an event whose id is a UUID of version 7 from some time ago.
func aged(payload string, age time.Duration) *message.Message {
	return event(fmt.Sprintf("%012x70008000000000000000", time.Now().Add(-age).UnixMilli()), payload)
}

func TestEventThatIsOlderThanTheRetentionIsPoisoned(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]func(context.Context, *sql.DB) (*deduplicator.Store, error){
		"rows": openWithRetention, "partitions": openWithPartitions,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newService(t, createReservations)
			s.useStore(open(t.Context(), s.db))
			s.addPlainMiddlewares(reserve)
			s.addHandler("stock", reserve)
			s.run()
			recent := aged("recent", 29*24*time.Hour)
			s.deliver("stock", recent, recent.Copy(), aged("old", 31*24*time.Hour))
			s.awaitValue("recent", selectReservations)
			s.awaitDeadLetters(1)
		})
	}
}

func TestOldKeysOfThePlainMiddlewareAreDeleted(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.useStore(openWithRetention(t.Context(), s.db))
	testdb.Exec(t, s.db, "INSERT INTO processed_messages (consumer_name, message_key, processed_at) "+
		"VALUES ('stock', 'old', now() - interval '40 days')")
	s.addPlainMiddlewares(reserve)
	s.addHandler("stock", reserve)
	s.run()
	recent := aged("recent", 0)
	s.deliver("stock", recent)
	s.awaitValue(recent.Metadata.Get("event_id"), "SELECT string_agg(message_key, ' ') FROM processed_messages")
}

func TestReadModelCountsEachEventOfItsHistoryOnce(t *testing.T) {
	s := newService(t, "CREATE TABLE balances_v1 (account text PRIMARY KEY, cents bigint NOT NULL)")
	deposit := func(id, account string) *message.Message {
		payload := fmt.Sprintf(`{"OrderID": %q, "Account": %q, "Cents": 5}`, id, account)
		return event(id, payload, "order_id", id, ordering.PublishedAtMetadata, "2020-01-01T00:00:00Z")
	}
	testdb.NoError(t, s.subscriber.SubscribeInitialize("deposits"))
	s.publish("deposits", deposit("1", "a"), deposit("2", "b"), deposit("1", "a"), deposit("3", "a"))
	add := func() error { return addBalances(t.Context(), s.db, s.router, s.publisher, s.subscriber) }
	require.ErrorContains(t, add(), "set BALANCES_V1_FIRST_START")
	t.Setenv("BALANCES_V1_FIRST_START", time.Now().UTC().Format(time.DateOnly))
	s.setUp(func() { require.NoError(t, add()) })
	s.run()
	s.awaitAcks("deposits")
	s.awaitValue("10 5", "SELECT string_agg(cents::text, ' ' ORDER BY account) FROM balances_v1")

	s.deliver("deposits", deposit("1", "b"), event("4", "no JSON")) // The first reuses an id.
	s.awaitDeadLetters(2)
}

func TestRetentionRecipeAcceptsTheEventsOfTheOtherRecipes(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations, createOrders, createCarts)
	s.useStore(openWithRetention(t.Context(), s.db))
	s.protect()
	s.router.AddPlugin(middleware.DeleteOldKeys(s.store()))
	s.addStatusHandler()
	addBilling(s.router, s.forGroup("billing"), s.publisher)
	s.router.AddHandler("visits", "invoices", s.subscriber, "reminders", s.publisher, carts{s.store(), time.Millisecond}.visit)
	s.addHandler("reminders", reserve)
	s.run()

	// The order causes an invoice, and that a reminder. Each recipe makes the id of its event.
	testdb.NoError(t, inRequestTx(post(t.Context(), "/"), s.db, func(ctx context.Context) error {
		return storeOrder(ctx, middleware.Tx(ctx), s.outbox, "7")
	}))
	s.awaitValue("7", selectReservations)
	s.awaitValue("7:placed", selectStatuses)
}
