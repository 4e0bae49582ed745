package prefetch_test

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

type keyed struct {
	offset                          int
	recordKey, partitionKey, entity string
}

// keyedShard is a queue without a reader. Its methods wait until the queue has nothing to do.
type keyedShard struct {
	*prefetch.Queue[keyed]
	added            int
	inFlight         map[int]*message.Message
	committed, freed []int
	hasReturned      bool
}

func onKeyedShard(t *testing.T, configure func(*prefetch.Queue[keyed]), test func(*testing.T, *keyedShard)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &keyedShard{inFlight: map[int]*message.Message{}}
		s.Queue = prefetch.NewQueue(subscribeUnordered(t).Subscription, func(k keyed) *message.Message {
			msg := message.NewMessage(strconv.Itoa(k.offset), nil)
			msg.Metadata = message.Metadata{ordering.PartitionKeyMetadata: k.partitionKey, "entity": k.entity}
			return msg
		}, func(k keyed) { s.committed = append(s.committed, k.offset) })
		s.Finished = func(k keyed) keyed { s.freed = append(s.freed, k.offset); return k }
		s.Context = func(ctx context.Context, k keyed) context.Context {
			return prefetch.Position{RecordKey: []byte(k.recordKey)}.Context(ctx)
		}
		configure(s.Queue)
		go func() { s.Run(t.Context(), nil); s.hasReturned = true }()
		test(t, s)
	})
}

// add appends a record at the next offset, from 0 on.
func (s *keyedShard) add(record keyed) {
	record.offset = s.added
	s.Add(record)
	s.added++
}

// newlyDelivered returns the offsets of the new deliveries.
func (s *keyedShard) newlyDelivered() (offsets []int) {
	for {
		select {
		case msg := <-s.Messages:
			offset, _ := strconv.Atoi(msg.UUID)
			s.inFlight[offset], offsets = msg, append(offsets, offset)
		case <-time.After(time.Second):
			synctest.Wait()
			return offsets
		}
	}
}

// ackAndGetCommitted returns the offsets that it has committed.
func (s *keyedShard) ackAndGetCommitted(offset int) []int {
	s.committed = nil
	s.inFlight[offset].Ack()
	synctest.Wait()
	return s.committed
}

// setConcurrency sets the limit through the first message, as NewPartitioning does.
func (s *keyedShard) setConcurrency(limit int) { askThrough(s.inFlight[0], limit) }

func askThrough(msg *message.Message, limit int) {
	prefetch.PlaceOf(msg, false).Ask(&prefetch.Concurrency{
		Limit: limit, Entity: ordering.FromMetadata("entity"), WarnOfNoKey: func() {}, Logger: watermill.NopLogger{},
	})
}

func TestConcurrentRecordsWaitForBothTheirKeysAndCommitInOrder(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		s.add(keyed{recordKey: "a", partitionKey: "a"})
		s.add(keyed{recordKey: "b"})
		s.add(keyed{recordKey: "a", partitionKey: "b"})
		require.Equal(t, []int{0}, s.newlyDelivered())
		s.setConcurrency(8)
		require.Equal(t, []int{1}, s.newlyDelivered())
		require.Empty(t, s.ackAndGetCommitted(1))
		s.add(keyed{partitionKey: "b"})
		s.add(keyed{}) // Without a key it runs alone.
		s.add(keyed{recordKey: "c", partitionKey: "c"})
		require.Empty(t, s.newlyDelivered())
		require.Equal(t, []int{0, 1}, s.ackAndGetCommitted(0))
		for offset := 2; offset < s.added; offset++ {
			require.Equal(t, []int{offset}, s.newlyDelivered())
			require.Equal(t, []int{offset}, s.ackAndGetCommitted(offset))
		}
		require.Equal(t, []int{1}, s.freed, "only a record that overtakes is replaced by a stand-in")
	})
}

func TestConcurrencyAdoptsTheMessageInFlight(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		for key, entity := range []string{"x", "x", "x", "y", "z"} {
			s.add(keyed{recordKey: strconv.Itoa(key), entity: entity})
		}
		require.Equal(t, []int{0}, s.newlyDelivered())
		s.setConcurrency(8)
		require.ElementsMatch(t, []int{3, 4}, s.newlyDelivered())
		s.ackAndGetCommitted(3)
		require.Empty(t, s.newlyDelivered(), "the first event of x is unfinished")
		require.Equal(t, []int{0}, s.ackAndGetCommitted(0))
		require.Equal(t, []int{1}, s.newlyDelivered())
	})
}

func TestConcurrencyGetsNoFurtherThanMaxAhead(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		for range prefetch.MaxAhead {
			s.add(keyed{entity: "x"})
		}
		s.add(keyed{entity: "y"})
		s.add(keyed{entity: "z"})
		require.Equal(t, []int{0}, s.newlyDelivered())
		s.setConcurrency(8)
		require.Equal(t, []int{prefetch.MaxAhead}, s.newlyDelivered())
		s.ackAndGetCommitted(0)
		require.ElementsMatch(t, []int{1, prefetch.MaxAhead + 1}, s.newlyDelivered())
	})
}

func TestNackUnderConcurrencyIsPassedOnOrRedeliveredOrEndsAModifiedQueue(t *testing.T) {
	onKeyedShard(t, func(q *prefetch.Queue[keyed]) {
		q.Nacked = func(k keyed, _ bool) bool { return k.entity == "rejected" }
		q.Modified = func(k keyed) bool { return k.entity == "modified" }
	}, func(t *testing.T, s *keyedShard) {
		for _, entity := range []string{"kept", "rejected", "rejected", "modified"} {
			s.add(keyed{entity: entity})
		}
		s.newlyDelivered()
		s.setConcurrency(8)
		s.newlyDelivered()
		s.inFlight[0].Nack()
		s.inFlight[1].Nack()
		require.ElementsMatch(t, []int{0, 2}, s.newlyDelivered())
		require.Equal(t, []int{0}, s.ackAndGetCommitted(0), "the broker has the nack, and must get no ack")
		require.Empty(t, s.freed)

		s.inFlight[3].Nack()
		require.Empty(t, s.newlyDelivered())
		require.True(t, s.hasReturned)
		require.Error(t, s.inFlight[2].Context().Err())
		require.Zero(t, s.PlacesInUse())
	})
}

func TestNewMessageWaitsForTheLatestUnfinishedOneOfItsPartitionKey(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		s.add(keyed{recordKey: "0", partitionKey: "a"})
		require.Equal(t, []int{0}, s.newlyDelivered())
		s.setConcurrency(8)
		for offset := range 3 {
			s.add(keyed{recordKey: strconv.Itoa(offset + 1), partitionKey: "a"})
			require.Empty(t, s.newlyDelivered())
			s.ackAndGetCommitted(offset)
			require.Equal(t, []int{offset + 1}, s.newlyDelivered())
		}
		s.ackAndGetCommitted(3)
		s.add(keyed{recordKey: "4", partitionKey: "a"})
		require.Equal(t, []int{4}, s.newlyDelivered(), "its key has no unfinished message")
	})
}

// A graceful shutdown waits until the context of each acked message has ended.
func TestEndedQueueDeliversItsRestAndEndsEachContextAtTheAck(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		s.add(keyed{})
		s.add(keyed{})
		s.End()
		for offset := range s.added {
			require.Equal(t, []int{offset}, s.newlyDelivered())
			require.Equal(t, []int{offset}, s.ackAndGetCommitted(offset))
			require.Error(t, s.inFlight[offset].Context().Err())
		}
		require.True(t, s.hasReturned)
	})
}

func TestQueueWithAnObstacleIgnoresTheConcurrencyOfAnEarlierQueue(t *testing.T) {
	onKeyedShard(t, func(*prefetch.Queue[keyed]) {}, func(t *testing.T, s *keyedShard) {
		s.add(keyed{entity: "x"})
		s.newlyDelivered()
		s.setConcurrency(8)
		s.ackAndGetCommitted(0)

		later := prefetch.NewQueue(s.Subscription,
			func(id string) *message.Message { return newNode(id, noParent) }, func(string) {})
		later.Limits.Obstacle = "it has other consumers"
		later.Add("1", "2")
		go later.Run(t.Context(), nil)
		require.Equal(t, []int{1}, s.newlyDelivered())
	})
}
