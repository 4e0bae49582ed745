package executor_test

import (
	"database/sql"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// firstShard publishes to the first shard of a broker in memory.
type firstShard struct{ *aheadtest.Broker }

func (s firstShard) Publish(_ string, messages ...*message.Message) error {
	s.Add(0, messages...)
	return nil
}

// The event of a replaced producer is held outside its entity's lane. A start must not take it for one that was held
// before the handler had KeepOrder, and move it into that lane.
func TestFencedEventBlocksNothingAfterARestart(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		orderID := ordering.FromMetadata("order_id")
		replaced := testdb.Must(producer.New(t.Context(), teststore.Open(t, db), "shop"))(t)
		current := testdb.Must(producer.New(t.Context(), teststore.Open(t, db), "shop"))(t)
		var effects atomic.Int32
		deliverToNewInstance := func(from *producer.Producer, id string) {
			broker, router := aheadtest.New(1), message.NewDefaultRouter(watermill.NopLogger{})
			router.AddPlugin(middleware.Deduplicate(teststore.Open(t, db), deduplicator.FromUUID(),
				middleware.KeepOrder(orderID), middleware.RejectReplayed()))
			router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error { effects.Add(1); return nil })
			defer routers.Run(t, router)()
			event := message.NewMessage(id, nil)
			event.Metadata.Set("order_id", "7")
			require.NoError(t, from.Publisher(firstShard{broker}, orderID).Publish("orders", event))
			broker.AwaitAcks(t)
			time.Sleep(10 * time.Second) // in virtual time, for any retry
		}
		deliverToNewInstance(current, "first")
		deliverToNewInstance(replaced, "fenced")
		require.EqualValues(t, 1, effects.Load())

		deliverToNewInstance(current, "next")
		require.EqualValues(t, 2, effects.Load(), "the fenced event blocks its order")
		testdb.Want(t, db, 1, "SELECT COUNT(*) FROM held_messages")
	})
}
