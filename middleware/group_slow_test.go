package middleware_test

import (
	"context"
	"database/sql"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These tests are about what a slow message costs the other messages of its shard under Groups.

// sendOrders sends one event for each of n orders. Both are numbered from 0.
func sendOrders(broker *aheadtest.Broker, n int) {
	for i := range n {
		id := strconv.Itoa(i)
		broker.Send(keyedEvent{id: id, order: id, partitionKey: id}.message())
	}
}

func TestShardContinuesBesideAWaitingMessageAfterAnotherWasSlowInAMiddleware(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		const events = 150
		var passes atomic.Int32
		var isAvailable atomic.Bool
		r.router.AddMiddleware(before(func(*message.Message) error {
			if passes.Add(1)%25 == 0 {
				time.Sleep(time.Second)
			}
			return nil
		}))
		r.router.AddPlugin(deduplicate(r.store, byID, keepOrder, middleware.Concurrency(2), middleware.Groups(50),
			r.watchGroups()))
		broker := aheadtest.NewSingleShard()
		r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			if msg.Metadata["event_id"] == "waits" && !isAvailable.Load() {
				return deduplicator.ErrUnavailable
			}
			return effect(msg)
		})
		r.run(r.router)
		broker.Send(keyedEvent{id: "waits", order: "waits", partitionKey: "waits"}.message())
		time.Sleep(time.Second)
		sendOrders(broker, events)

		r.await(events, "SELECT COUNT(*) FROM effects")
		r.wantSeveralInFlight()
		isAvailable.Store(true)
		broker.AwaitAcks(r)
		r.want(events+1, "SELECT COUNT(*) FROM effects")
	})
}

func TestHangingMessageTimesOutOnceInItsGroupAndOnceAlone(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		const events = 300
		broker := aheadtest.NewSingleShard()
		broker.Timeout = time.Minute
		sendOrders(broker, events)
		// The message must hang after many healthy groups, or the first timeout would suspend all groups.
		var (
			mu                     sync.Mutex
			lastTx                 *sql.Tx
			calls, place, timeouts int
			hanging                string
		)
		hangs := func(msg *message.Message) bool {
			mu.Lock()
			defer mu.Unlock()
			if tx := middleware.Tx(msg.Context()); tx != lastTx {
				lastTx, place = tx, 0
			}
			calls, place = calls+1, place+1
			if hanging == "" && calls > 200 && place > 12 {
				hanging = msg.UUID
			}
			if msg.UUID == hanging {
				timeouts++
			}
			return msg.UUID == hanging
		}
		r.workOff(broker, func(msg *message.Message) error {
			if !hangs(msg) {
				return effect(msg)
			}
			<-msg.Context().Done()
			return msg.Context().Err()
		}, middleware.Groups(50), manualOnly)

		require.Equal(r, 2, timeouts)
		r.want(events-1, "SELECT COUNT(*) FROM effects")
		r.want(1, "SELECT COUNT(*) FROM held_messages")
	})
}

func TestBatchHandlerStillGetsBatchesAfterATimeout(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		const events = 200
		broker := aheadtest.NewSingleShard()
		broker.Timeout = time.Minute
		sendOrders(broker, events)
		var timedOut, callsAfter atomic.Int32
		r.workOff(broker, middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
			if timedOut.Load() > 0 {
				callsAfter.Add(1)
			} else if len(msgs) > events/2 {
				<-ctx.Done()
				timedOut.Store(int32(len(msgs)))
				return ctx.Err()
			}
			_, err := middleware.Tx(ctx).ExecContext(ctx, "SELECT 1")
			return err
		}), middleware.Groups(events))

		require.Positive(r, timedOut.Load(), "no large batch has formed")
		require.Less(r, callsAfter.Load(), timedOut.Load()/2)
	})
}
