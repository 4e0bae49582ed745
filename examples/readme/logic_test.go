package main

import (
	"database/sql"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestHandlerReturnsEveryError(t *testing.T) {
	orders := 0
	newOrder := func() *message.Message { orders++; return newEvent(orders, 1) }
	handlertest.Test(t, openTestDB(t), saveStatus, newOrder, "SELECT COUNT(*) FROM orders")
}

func TestStatusIsSaved(t *testing.T) {
	db, msg := openTestDB(t), newEvent(7, 2)
	ctx := middleware.WithTx(t.Context(), must(db.BeginTx(t.Context(), nil)))
	msg.SetContext(handlertest.WithKey(ctx, "stock-status", "7/paid"))

	require.NoError(t, saveStatus(msg))
	require.NoError(t, middleware.Commit(ctx)) // also runs AfterCommit's functions
	require.Equal(t, "paid", query(t, db, "SELECT status FROM orders"))
}

// Publish one message at a time, because a second one that waits in the GoChannel can stop the fake clock.
func TestFailingEventIsPoisoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := must(sql.Open("sqlite", ":memory:"))
		db.SetMaxOpenConns(1)
		must(db.Exec("CREATE TABLE orders (id text PRIMARY KEY, status text CHECK (status <> 'paid'))"))
		pubSub := gochannel.NewGoChannel(gochannel.Config{Persistent: true, OutputChannelBuffer: 1}, nil)
		poisoned := must(pubSub.Subscribe(t.Context(), "orders.stock.poison"))
		router := newRouter(db, pubSub, pubSub)
		go func() { assert.NoError(t, router.Run(t.Context())) }()
		defer func() { assert.NoError(t, errors.Join(router.Close(), db.Close())) }()

		require.NoError(t, pubSub.Publish("orders", newEvent(7, 2)))
		time.Sleep(time.Minute) // all six attempts
		require.Len(t, poisoned, 1)
	})
}
