package prefetch_test

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A parent has two whole rounds of backoffs in which to arrive: those of the uncounted retries, and then the usual ones.
func TestMissingParentGetsTwoRoundsOfGrowingBackoffs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var calls []time.Time
		poisoned := runWithOneSlot(t, []string{"order"}, func(*message.Message) error {
			calls = append(calls, time.Now())
			return errParent
		})

		require.Equal(t, []string{"order"}, poisoned)
		means := []int{100, 300, 900, 2700, 8100} // the default milliseconds; the jitter is up to half of each
		require.Len(t, calls, 2*len(means)+1)
		for i := range 2 * len(means) {
			mean := time.Duration(means[i%len(means)]) * time.Millisecond
			require.InEpsilon(t, mean, calls[i+1].Sub(calls[i]), 0.5, "a missing parent's backoffs do not grow: retry %d", i+1)
		}
	})
}

// Both messages fail once at an API. The order is first, and so has the only retry slot when it misses its customer.
func TestChildLeavesItsRetrySlotToItsParent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var hasCustomer atomic.Bool
		poisoned := runWithOneSlot(t, []string{"order", "customer"}, func(msg *message.Message) error {
			switch {
			case middleware.Attempt(msg.Context()) == 1:
				return errAPI
			case msg.UUID == "customer":
				hasCustomer.Store(true)
			case !hasCustomer.Load():
				return errParent
			}
			return nil
		})

		require.Empty(t, poisoned, "a child keeps the retry slot that its parent needs")
	})
}

// runWithOneSlot sends an event for each entity, a millisecond apart, to a handler with Concurrency(1) and the default
// retry policy. It returns the poisoned ones when all are acked.
func runWithOneSlot(t *testing.T, entities []string, handle message.NoPublishHandlerFunc) (poisoned []string) {
	broker, letters, quiet := aheadtest.NewSingleShard(), &deadLetters{}, middleware.Logger(watermill.NopLogger{})
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(nil, letters, nil, "poison", quiet))(t),
		testdb.Must(middleware.NewPartitioning(ordering.FromMetadata("entity"), middleware.Concurrency(1), quiet))(t),
	)
	router.AddConsumerHandler("nodes", "nodes", broker, handle)
	stop := routers.Run(t, router)
	for _, entity := range entities {
		broker.Send(newNode(entity, noParent))
		time.Sleep(time.Millisecond)
	}
	broker.AwaitAcks(t)
	stop()
	return letters.ids
}

// deadLetters is a poison queue.
type deadLetters struct {
	mu  sync.Mutex
	ids []string
}

func (d *deadLetters) Publish(_ string, letters ...*message.Message) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.ids = append(d.ids, letters[0].UUID)
	return nil
}

func (*deadLetters) Close() error { return nil }
