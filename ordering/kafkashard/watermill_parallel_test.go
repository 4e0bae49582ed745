package kafkashard

import (
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestParallelRecordsWaitForBothTheirKeysAndCommitInOrder(t *testing.T) {
	t.Parallel()
	order, inFlight, next := keyOrder{last: map[string]*turn{}}, map[int64]*turn{}, int64(0)
	add := func(recordKey, partitionKey string) {
		decoded := &message.Message{Metadata: message.Metadata{ordering.PartitionKeyMetadata: partitionKey}}
		order.add([]*record{{offset: next, raw: &sarama.ConsumerMessage{Key: []byte(recordKey)}, decoded: decoded}})
		next++
	}
	start := func() (offsets []int64) {
		for len(order.ready) > 0 {
			ready := order.takeReady()
			inFlight[ready.record.offset], offsets = ready, append(offsets, ready.record.offset)
		}
		return offsets
	}
	finish := func(offset int64) (committed []int64) {
		order.finish(inFlight[offset], func(r *record) { committed = append(committed, r.offset) })
		return committed
	}

	add("a", "a")
	add("b", "")
	add("a", "b")
	require.Equal(t, []int64{0, 1}, start())
	require.Empty(t, finish(1))
	add("", "b")
	add("", "") // Without a key it runs alone.
	add("c", "c")
	require.Empty(t, start())
	require.Equal(t, []int64{0, 1}, finish(0))
	for offset := int64(2); offset < next; offset++ {
		require.Equal(t, []int64{offset}, start())
		require.Equal(t, []int64{offset}, finish(offset))
	}
	require.Empty(t, order.last)
}
