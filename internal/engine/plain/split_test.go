package plain_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// splitIntoOrders turns a message into one event for each of n orders, and handles those events at once.
func splitIntoOrders(n int) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(batch *message.Message) ([]*message.Message, error) {
			var parts sync.WaitGroup
			results := make([]error, n)
			for i := range n {
				part := message.NewMessageWithContext(batch.Context(), fmt.Sprint(batch.UUID, "-", i), nil)
				part.Metadata = message.Metadata{"order_id": fmt.Sprint("order-", i), "version": "1"}
				parts.Go(func() { _, results[i] = next(part) })
			}
			parts.Wait()
			return nil, errors.Join(results...)
		}
	}
}

// meeting returns a function whose first n callers wait for each other.
func meeting(n int32) func(context.Context) error {
	var arrived atomic.Int32
	isComplete := make(chan struct{})
	return func(ctx context.Context) error {
		if arrived.Add(1) == n {
			close(isComplete)
		}
		select {
		case <-isComplete:
			return nil
		case <-ctx.Done():
			return middleware.Permanent(errors.New("the parts have not run at once"))
		}
	}
}

// unusedPoisonQueue fails the test if it gets a dead letter.
type unusedPoisonQueue struct{ t *testing.T }

func (q unusedPoisonQueue) Publish(_ string, letters ...*message.Message) error {
	q.t.Errorf("a message is poisoned: %s", letters[0].Metadata[watermillmw.ReasonForPoisonedKey])
	return nil
}

func (unusedPoisonQueue) Close() error { return nil }

// The parts share one attempt, but each has a lane and a transaction of its own. If they shared those records too, the
// message could be acked without some of the parts' versions.
func TestMiddlewareMaySplitAMessageAndRunThePartsAtOnce(t *testing.T) {
	t.Parallel()
	const parts = 8
	for name, between := range map[string][]message.HandlerMiddleware{
		"the claim raises the version":          nil,
		"stale rejection joins the transaction": {watermillmw.Recoverer},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// SQLite would run one transaction at a time.
			db := testdb.Open(t, testdb.PGX)
			db.SetMaxOpenConns(3 * parts)
			testdb.Exec(t, db, "CREATE TABLE shipments (order_id text)")
			store := testdb.Must(deduplicator.Open(t.Context(), db, deduplicator.MaxTransactions(2*parts)))(t)
			orderID, quiet := ordering.FromMetadata("order_id"), middleware.Logger(watermill.NopLogger{})

			router := message.NewDefaultRouter(watermill.NopLogger{})
			router.AddMiddleware(
				testdb.Must(middleware.NewFailureHandling(store, unusedPoisonQueue{t}, nil, "poison", quiet))(t),
				watermillmw.Timeout(wait.Limit()/2),
				splitIntoOrders(parts),
				testdb.Must(middleware.NewPartitioning(orderID, middleware.Concurrency(parts), quiet))(t),
				testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(t),
			)
			router.AddMiddleware(between...)
			router.AddMiddleware(
				testdb.Must(middleware.NewStaleRejection(store, orderID, ordering.VersionFromMetadata("version"), quiet))(t),
			)
			broker, meet := aheadtest.NewSingleShard(), meeting(parts)
			var calls atomic.Int32
			router.AddConsumerHandler("shipping", "batches", broker, func(msg *message.Message) error {
				ctx := msg.Context()
				calls.Add(1)
				if err := meet(ctx); err != nil {
					return err
				}
				_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO shipments VALUES ($1)", msg.Metadata["order_id"])
				return err
			})
			routers.Run(t, router)

			for range 2 { // The second message is a duplicate.
				broker.Send(message.NewMessage("batch", nil))
				broker.AwaitAcks(t)
				require.EqualValues(t, parts, calls.Load())
				testdb.Want(t, db, parts, "SELECT COUNT(*) FROM shipments")
				testdb.Want(t, db, parts, "SELECT COUNT(DISTINCT order_id) FROM shipments")
				testdb.Want(t, db, parts, "SELECT COUNT(*) FROM processed_messages")
				testdb.Want(t, db, parts, "SELECT COUNT(*) FROM entity_versions WHERE entity LIKE 'order-%'")
			}
		})
	}
}
