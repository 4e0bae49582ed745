package middleware_test

import (
	"database/sql"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// At these levels InnoDB locks the gaps between rows, which messages of different entities share.
func TestUnrelatedMessagesWithOutputsRunOnceAboveReadCommitted(t *testing.T) {
	t.Parallel()
	const shards, total = 4, 80
	for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
		for _, outputs := range []int{1, 3} {
			t.Run(level.String()+"/"+strconv.Itoa(outputs), func(t *testing.T) {
				t.Parallel()
				r := newRig(t, testdb.Create(t, testdb.MySQL))
				store := must(deduplicator.Open(t.Context(), r.db, deduplicator.Isolation(level)))(t)
				broker := aheadtest.New(shards)
				for i := range total {
					broker.Add(i%shards, event(strconv.Itoa(i), "entity", strconv.Itoa(i)))
				}
				var calls atomic.Int32
				r.router.AddPlugin(middleware.Deduplicate(store, byID, middleware.KeepOrder(ordering.FromMetadata("entity"))))
				out := gochannel.NewGoChannel(gochannel.Config{}, nil)
				r.router.AddHandler("confirm", "orders", broker, "confirmed", out, func(msg *message.Message) ([]*message.Message, error) {
					calls.Add(1)
					time.Sleep(time.Until(time.Now().Truncate(10 * time.Millisecond).Add(10 * time.Millisecond))) // They end together.
					var confirmations []*message.Message
					for range outputs {
						confirmations = append(confirmations, event("out", ordering.PartitionKeyMetadata, msg.Metadata["entity"]))
					}
					return confirmations, effect(msg)
				})
				r.run(r.router)
				r.await(total, "SELECT COUNT(*) FROM effects")
				r.await(0, "SELECT COUNT(*) FROM output_messages")
				if calls.Load() != total {
					t.Errorf("%d calls for %d messages", calls.Load(), total)
				}
			})
		}
	}
}
