package kafka_test

import (
	"strconv"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// produce writes records to partition 0, as another client would.
func produce(t testing.TB, config kafkashard.Config, topic string, records ...*kgo.Record) {
	t.Helper()
	require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
	client, err := kgo.NewClient(kgo.SeedBrokers(config.Brokers...), kgo.DefaultProduceTopic(topic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))
	require.NoError(t, err)
	defer client.Close()
	require.NoError(t, client.ProduceSync(t.Context(), records...).FirstErr())
}

// numberedRecords returns records of one key with the values 1 to n.
func numberedRecords(n int) []*kgo.Record { return recordsWithPadding(n, 0) }

// recordsWithPadding returns records with the values 1 to n and a header of the given size.
func recordsWithPadding(n, padding int) []*kgo.Record {
	headers := []kgo.RecordHeader{{Key: "padding", Value: make([]byte, padding)}}
	records := make([]*kgo.Record, n)
	for i := range records {
		records[i] = &kgo.Record{Key: []byte("a"), Value: []byte(strconv.Itoa(i + 1)), Headers: headers}
	}
	return records
}

func TestReadAheadFollowsTheWindow(t *testing.T) {
	t.Parallel()
	const window = 3000
	config, topic := config(t), unique("topic")
	produce(t, config, topic, numberedRecords(2*window)...)
	brokers.SlidingWindow(t, func() message.Subscriber { return subscriber(t, config) }, topic, window)
}

func TestReadAheadIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.PrefetchBytes = 1_500_000
	produce(t, config, topic, recordsWithPadding(6, 600_000)...) // A fetch has room for one.
	r := brokers.ReadAhead(t, subscriber(t, config), topic, 1000)
	inFlight := r.WantPayloadsFromTo(1, 3)
	r.ExpectNothing()
	brokers.AckBackward(inFlight)
	r.WantPayloadsFromTo(4, 6)
}
