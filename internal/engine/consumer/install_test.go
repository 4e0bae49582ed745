package consumer_test

import (
	"context"
	"database/sql"
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// A pool can lead to its Router, as when its connector is a method of the service. The state that is kept for the Router
// must not keep both alive.
func TestStoppedRouterIsCollectedWithItsStore(t *testing.T) {
	var stopped weak.Pointer[message.Router]
	t.Cleanup(func() {
		require.Eventually(t, func() bool {
			runtime.GC()
			return stopped.Value() == nil
		}, 10*time.Second, 10*time.Millisecond)
	})
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		router := message.NewDefaultRouter(watermill.NopLogger{})
		stopped = weak.Make(router)
		store, err := deduplicator.Open(t.Context(), testdb.Hook(t, db, func(context.Context, sqlhook.Event) error {
			runtime.KeepAlive(router)
			return nil
		}))
		require.NoError(t, err)
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
		broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
		router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { return nil })

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute) // Every periodic job has run by then.
		defer cancel()
		require.NoError(t, router.Run(ctx))
	})
}
