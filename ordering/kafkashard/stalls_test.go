package kafkashard

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

// tests/broker has the stalls themselves, on simulated brokers.
func TestBothClientsSeeAnOpenTransactionInThePartitionsEnds(t *testing.T) {
	t.Parallel()
	hosts, topic := strings.Split(need.Variable(t, "TEST_KAFKA_BROKERS"), ","), "test."+rand.Text()
	producer, err := kgo.NewClient(kgo.SeedBrokers(hosts...), kgo.TransactionalID(topic), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(t, err)
	defer producer.Close()
	_, err = describeOrCreate(t.Context(), producer, topic, 2, false)
	require.NoError(t, err)
	defer func() {
		request := kmsg.DeleteTopicsRequest{Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: &topic}}}
		_, _ = request.RequestWith(t.Context(), producer)
	}()
	require.NoError(t, producer.BeginTransaction())
	defer func() { require.NoError(t, producer.EndTransaction(t.Context(), kgo.TryAbort)) }()
	require.NoError(t, producer.ProduceSync(t.Context(), &kgo.Record{Topic: topic, Partition: 1}).FirstErr())

	settings := sarama.NewConfig()
	stock, err := sarama.NewClient(hosts, settings)
	require.NoError(t, err)
	client := &groupClient{Client: stock, group: topic, settings: *settings, onHeard: func() {}, separate: map[string]*sarama.Broker{}}
	defer func() { require.NoError(t, client.Close()) }()
	onSarama := &groupMember{topic: topic, client: client}
	for name, ends := range map[string]func(context.Context, []int32, int8) map[int32]int64{
		"franz-go": (&member{topic: topic, monitor: &monitor{client: producer}}).ends,
		"sarama":   onSarama.ends,
	} {
		both := []int32{0, 1}
		require.Eventually(t, func() bool { return len(ends(t.Context(), both, kafkatopic.ReadUncommitted)) == 2 }, time.Minute, time.Second/10, name)
		require.Equal(t, map[int32]int64{0: 0, 1: 1}, ends(t.Context(), both, kafkatopic.ReadUncommitted), name)
		require.Equal(t, map[int32]int64{0: 0, 1: 0}, ends(t.Context(), both, kafkatopic.ReadCommitted), name)
	}

	client.Client = withoutCoordinator{stock}
	require.Len(t, onSarama.ends(t.Context(), []int32{0, 1}, kafkatopic.ReadUncommitted), 2, "it asks the leaders that it knows")
}

type withoutCoordinator struct{ sarama.Client }

func (withoutCoordinator) Coordinator(string) (*sarama.Broker, error) {
	return nil, sarama.ErrConsumerCoordinatorNotAvailable
}
