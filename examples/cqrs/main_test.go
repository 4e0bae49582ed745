package main

import (
	"os"
	"regexp"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestWiringRunsWithoutABroker(t *testing.T) {
	db := testdb.Create(t, testdb.PGX).Open(t) // an empty PostgreSQL database
	db.SetMaxOpenConns(20)
	for _, statement := range regexp.MustCompile(`(?m)(CREATE|INSERT) .*;$`).FindAll(must(os.ReadFile("main.go")), -1) {
		testdb.Exec(t, db, string(statement))
	}
	await := func(want, query string) {
		t.Helper()
		require.EventuallyWithT(t, func(c *assert.CollectT) {
			var got string
			require.NoError(c, db.QueryRowContext(t.Context(), query).Scan(&got))
			require.Equal(c, want, got)
		}, time.Minute, 20*time.Millisecond)
	}

	// Each subscription of a GoChannel gets every message, as a consumer group does.
	pubSub := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	forGroup := func(string, ...string) (message.Subscriber, error) { return pubSub, nil }
	router := message.NewDefaultRouter(watermill.NopLogger{})
	require.NoError(t, wire(router, must(deduplicator.Open(t.Context(), db)), pubSub, pubSub, forGroup))
	routers.Run(t, router)

	// GoChannel keeps no order, so wait for each message's effect before publishing the next.
	require.NoError(t, pubSub.Publish("shop.commands.PlaceOrder", must(marshaler.Marshal(PlaceOrder{"a", "7", "apple"}))))
	await("placed", "SELECT status FROM orders")
	require.NoError(t, pubSub.Publish("shop.orders", must(marshaler.Marshal(OrderPaid{"b", "7"}))))
	await("paid", "SELECT status FROM orders")
	require.NoError(t, pubSub.Publish("shop.events", must(marshaler.Marshal(ProductSold{"c", "7", "apple"}))))
	await("9", "SELECT quantity FROM stock")

	type OrderRefunded OrderPaid
	require.NoError(t, pubSub.Publish("shop.orders", must(marshaler.Marshal(OrderRefunded{"d", "7"}))))
	select {
	case letter := <-must(pubSub.Subscribe(t.Context(), "shop.warehouse.poison")):
		letter.Ack()
		require.Contains(t, letter.Metadata.Get("reason_poisoned"), `unknown type "OrderRefunded"`)
	case <-time.After(time.Minute):
		t.Fatal("the unknown type is not poisoned")
	}
}
