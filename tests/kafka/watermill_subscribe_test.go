package kafka_test

import (
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

func TestWatermillClientsPassTheContract(t *testing.T) {
	t.Parallel()
	brokers.Contract(t,
		func(t testing.TB) message.Publisher {
			return stockConfigs(t, brokers.Shards).publisher(t)
		},
		func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy) {
			stock := stockConfigs(t, brokers.Shards)
			stock.reading.ConsumerGroup = topic + "." + group
			broker := stock.throughProxy(t)
			return stock.subscriber(t), broker
		})
}

func TestWatermillSubscriberMarksNoOffsetPastAnUnfinishedMessage(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	produce(t, topic.kafkashardConfig(), topic.name, numberedRecords(20)...)
	first := brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow)
	inFlight := first.WantPayloadsFromTo(1, 20)
	brokers.AckBackward(inFlight[8:])
	brokers.AckBackward(inFlight[:7])
	first.Stop()

	brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow).WantPayloadsFromTo(8, 20)
	require.Empty(t, first.Warnings())
}

func TestWatermillSubscriberKeepsUnfinishedMessagesOfAGroupThatStartsAtTheNewest(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.settings.Consumer.Offsets.Initial = sarama.OffsetNewest
	publisher := topic.publisher(t)
	first := brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow)
	first.AwaitWarning("set it to sarama.OffsetOldest")
	var unfinished *message.Message
	wait.Until(t, "a message that was published after the group had joined", func() bool {
		require.NoError(t, publisher.Publish(topic.name, event("a", "probe")))
		select {
		case unfinished = <-first.Messages:
		case <-time.After(quiet):
		}
		return unfinished != nil
	})
	unfinished.Nack()
	first.Stop()

	require.Equal(t, unfinished.UUID, take(t, topic.subscribe(t), 1)[0].UUID)
}

func TestWatermillSubscriberBoundsReadAheadInBytes(t *testing.T) {
	t.Parallel()
	const records, size = 40, 100_000
	topic := topicWithPartitions(t, 1)
	topic.options.PrefetchBytes, topic.settings.Consumer.Fetch.Default = 3*size, size+1000
	publisher := topic.publisher(t)
	for _, msg := range series("a", records) {
		msg.Metadata.Set("padding", strings.Repeat("x", size))
		require.NoError(t, publisher.Publish(topic.name, msg))
	}
	r := brokers.ReadAhead(t, topic.subscriber(t), topic.name, 1000)
	inFlight := r.WantPayloadsFromTo(1, 3)
	for more := true; more; {
		select {
		case msg := <-r.Messages:
			inFlight = append(inFlight, msg)
		case <-time.After(quiet):
			more = false
		}
	}
	brokers.AckBackward(inFlight)
	require.Less(t, len(inFlight), records/2)
	for n := len(inFlight) + 1; n <= records; n++ {
		r.WantPayloadsFromTo(n, n)[0].Ack()
	}
}

var balanceStrategies = map[string]func() sarama.BalanceStrategy{
	"eager": sarama.NewBalanceStrategyRange, "cooperative": sarama.NewBalanceStrategyCooperativeSticky,
}

func TestWatermillSubscriberReleasesAFullBufferInARebalance(t *testing.T) {
	t.Parallel()
	for name, strategy := range balanceStrategies {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := topicWithPartitions(t, 2)
			topic.options.PrefetchBytes, topic.options.CloseTimeout = 1000, 100*time.Millisecond
			topic.settings.Version, topic.settings.Consumer.Group.Rebalance.Timeout = sarama.V2_8_0_0, 10*time.Minute
			records := numberedRecords(2000)
			for i, r := range records {
				r.Partition = int32(i % 2)
			}
			produce(t, topic.kafkashardConfig(), topic.name, records...)
			start := func() <-chan *message.Message {
				settings := *topic.settings
				settings.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{strategy()}
				topic.reading.OverwriteSaramaConfig = &settings
				return topic.subscribe(t)
			}
			stuck := start()
			receive(t, stuck)
			receive(t, stuck)

			require.Contains(t, []string{"1", "2"}, string(receive(t, start()).Payload))
		})
	}
}

func TestWatermillSubscriberFetchesAgainWhatWasPausedBeforeARebalance(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.PrefetchBytes, topic.options.CloseTimeout = 1, 100*time.Millisecond
	topic.publish(t, event("a", "1"))
	messages := topic.subscribe(t)
	unfinished := receive(t, messages)

	other := topic.subscriber(t)
	_, err := other.Subscribe(t.Context(), topic.name)
	require.NoError(t, err)
	brokers.Await(t, unfinished.Context().Done(), "the rebalance revokes the partition")
	unfinished.Nack()
	require.NoError(t, other.Close())
	require.Equal(t, unfinished.UUID, receive(t, messages).UUID)
}

func TestWatermillSubscriberCancelsHandlersWhenItLosesTheGroup(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.CloseTimeout = time.Hour
	broker := topic.throughProxy(t)
	topic.publish(t, event("a", "1"))
	messages := topic.subscribe(t)
	running := receive(t, messages)

	broker.Refuse(true)
	brokers.Await(t, running.Context().Done(), "the handler is cancelled")
	running.Nack()
	broker.Refuse(false)
	require.Equal(t, running.UUID, take(t, messages, 1)[0].UUID)
}

func TestPartitionWaitsForAHandlerThatOutlastsHandlerTimeout(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.HandlerTimeout = quiet
	topic.publish(t, series("a", 2)...)
	messages := topic.subscribe(t)
	slow := receive(t, messages)
	brokers.Await(t, slow.Context().Done(), "the timeout")
	expectNothing(t, messages)
	slow.Ack()
	require.Equal(t, []string{"2"}, payloads(take(t, messages, 1)))
}

func TestWatermillSubscriberKeepsWatermillsContextValues(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 2)
	key, written := []byte{0, 0xff}, time.Now().Truncate(time.Millisecond)
	produce(t, topic.kafkashardConfig(), topic.name,
		&kgo.Record{Partition: 1, Value: []byte("1")},
		&kgo.Record{Partition: 1, Value: []byte("2"), Key: key, Timestamp: written})
	msg := brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow).WantPayloadsFromTo(1, 2)[1]

	partition, _ := kafka.MessagePartitionFromCtx(msg.Context())
	offset, _ := kafka.MessagePartitionOffsetFromCtx(msg.Context())
	timestamp, _ := kafka.MessageTimestampFromCtx(msg.Context())
	rawKey, _ := kafka.MessageKeyFromCtx(msg.Context())
	entity, err := kafkashard.RecordKey(msg)
	require.NoError(t, err)
	require.EqualValues(t, 1, partition)
	require.EqualValues(t, 1, offset)
	require.True(t, written.Equal(timestamp))
	require.Equal(t, key, rawKey)
	require.Equal(t, string(key), entity)
	require.NotNil(t, prefetch.ShardFrom(msg.Context()))
}

type unmarshalerFunc func(*sarama.ConsumerMessage) (*message.Message, error)

func (f unmarshalerFunc) Unmarshal(raw *sarama.ConsumerMessage) (*message.Message, error) {
	return f(raw)
}

func TestRecordThatCannotBeUnmarshalledStopsOnlyItsPartition(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func() error{
		"error": func() error { return errors.New("unknown schema") },
		"panic": func() error { panic("unknown schema") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var fixed atomic.Bool
			var failures atomic.Int32
			topic := topicWithPartitions(t, 2)
			topic.reading.Unmarshaler = unmarshalerFunc(func(raw *sarama.ConsumerMessage) (*message.Message, error) {
				if string(raw.Value) == "2" && !fixed.Load() {
					failures.Add(1)
					return nil, fail()
				}
				return kafka.DefaultMarshaler{}.Unmarshal(raw)
			})
			produce(t, topic.kafkashardConfig(), topic.name, numberedRecords(3)...)
			r := brokers.ReadAhead(t, topic.subscriber(t), topic.name, brokers.DefaultWindow)
			r.WantPayloadsFromTo(1, 1)[0].Ack()
			r.AwaitWarning("partition 0 stopped at offset 1")
			require.Contains(t, r.Warnings(), "unknown schema (entity: a)")

			produce(t, topic.kafkashardConfig(), topic.name, &kgo.Record{Partition: 1, Value: []byte("9")})
			r.WantPayloadsFromTo(9, 9)[0].Ack()
			r.ExpectNothing()
			fixed.Store(true)
			r.WantPayloadsFromTo(2, 3)
			require.Less(t, failures.Load(), int32(15), "the retries back off")
		})
	}
}

func TestWatermillSubscriberCommitsEachAckIfAutoCommitIsOff(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.settings.Consumer.Offsets.AutoCommit.Enable = false
	topic.publish(t, series("a", 3)...)
	first := topic.subscriber(t)
	messages, err := first.Subscribe(t.Context(), topic.name)
	require.NoError(t, err)
	take(t, messages, 2)
	receive(t, messages).Nack()
	go func() {
		for msg := range messages {
			msg.Nack()
		}
	}()
	require.NoError(t, first.Close())

	require.Equal(t, []string{"3"}, payloads(take(t, topic.subscribe(t), 1)))
}

// recordsWithKeys returns records with the values 1, 2, … and the given keys.
func recordsWithKeys(keys ...string) []*kgo.Record {
	records := numberedRecords(len(keys))
	for i, key := range keys {
		records[i].Key = nil
		if key != "" {
			records[i].Key = []byte(key)
		}
	}
	return records
}

// expectOnly receives exactly the given payloads, in any order, and returns their messages.
func expectOnly(t *testing.T, messages <-chan *message.Message, want ...string) map[string]*message.Message {
	t.Helper()
	got := map[string]*message.Message{}
	for range want {
		msg := receive(t, messages)
		require.Contains(t, want, string(msg.Payload))
		got[string(msg.Payload)] = msg
	}
	require.Len(t, got, len(want))
	expectNothing(t, messages)
	return got
}

func TestWatermillSubscriberDeliversOneAtATimeByDefault(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	produce(t, topic.kafkashardConfig(), topic.name, recordsWithKeys("a", "b")...)
	messages := topic.subscribe(t)
	expectOnly(t, messages, "1")["1"].Ack()
	expectOnly(t, messages, "2")["2"].Ack()
}

func TestConcurrentDeliveryKeepsTheOrderOfEachKey(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	records := recordsWithKeys("a", "a", "\xff", "c", "d", "", "e", "f", "g")
	records[8].Headers = []kgo.RecordHeader{{Key: ordering.PartitionKeyMetadata, Value: []byte("e")}}
	produce(t, topic.kafkashardConfig(), topic.name, records...)
	messages := topic.subscribe(t)

	oldest := expectOnly(t, messages, "1")["1"]
	askForConcurrency(oldest)
	first := expectOnly(t, messages, "3", "4", "5")
	oldest.Nack()
	expectOnly(t, messages, "1")["1"].Ack()
	expectOnly(t, messages, "2")["2"].Ack()
	first["5"].Ack()
	first["3"].Ack()
	expectNothing(t, messages) // A record without a key waits for all earlier ones,
	first["4"].Ack()
	expectOnly(t, messages, "6")["6"].Ack() // and blocks later ones.
	last := expectOnly(t, messages, "7", "8")
	last["8"].Ack()
	last["7"].Ack()
	expectOnly(t, messages, "9")["9"].Ack()
}

func TestConcurrentDeliveryMarksNoOffsetPastAnUnfinishedMessage(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.CloseTimeout = time.Second
	produce(t, topic.kafkashardConfig(), topic.name, recordsWithKeys("a", "b", "c")...)
	first := topic.subscriber(t)
	messages, err := first.Subscribe(t.Context(), topic.name)
	require.NoError(t, err)
	oldest := expectOnly(t, messages, "1")["1"]
	askForConcurrency(oldest)
	inFlight := expectOnly(t, messages, "2", "3")
	inFlight["3"].Ack()
	oldest.Ack()
	require.NoError(t, first.Close())
	require.Error(t, inFlight["2"].Context().Err())

	require.Equal(t, []string{"2", "3"}, payloads(take(t, topic.subscribe(t), 2)))
}

func TestWatermillSubscriberSkipsAbortedTransactions(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	client, err := kgo.NewClient(kgo.SeedBrokers(topic.reading.Brokers...), kgo.DefaultProduceTopic(topic.name),
		kgo.TransactionalID(unique("producer")))
	require.NoError(t, err)
	defer client.Close()
	for i, end := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
		require.NoError(t, client.BeginTransaction())
		require.NoError(t, client.ProduceSync(t.Context(), numberedRecords(2)[i]).FirstErr())
		require.NoError(t, client.EndTransaction(t.Context(), end))
	}
	require.Equal(t, []string{"2"}, payloads(take(t, topic.subscribe(t), 1)))
	require.Equal(t, sarama.ReadUncommitted, topic.settings.Consumer.IsolationLevel, "the user's config is unchanged")
}

func TestWatermillSubscriberNamesAMissingTopicAndAnUnreachableBroker(t *testing.T) {
	t.Parallel()
	topic := stockConfigs(t, 1)
	topic.reading.InitializeTopicDetails = nil
	broker := topic.throughProxy(t)
	require.ErrorContains(t, topic.subscriber(t).SubscribeInitialize(topic.name), "set InitializeTopicDetails")

	broker.Refuse(true)
	_, err := topic.subscriber(t).Subscribe(t.Context(), topic.name)
	require.ErrorContains(t, err, "connect to "+topic.reading.Brokers[0])
}

func TestPoisonTopicGetsTheBrokersDefaultsWithoutTopicDetails(t *testing.T) {
	t.Parallel()
	for _, version := range []sarama.KafkaVersion{sarama.DefaultVersion, sarama.V1_0_0_0} { // as watermill-kafka has had
		topic := stockConfigs(t, 1)
		topic.reading.InitializeTopicDetails, topic.settings.Version = nil, version
		require.NoError(t, topic.subscriber(t).InitializePoisonTopic(topic.name))
		require.NoError(t, topic.subscriber(t).SubscribeInitialize(topic.name), "it exists")
	}
}

func TestPoisonTopicNeedsTopicDetailsOnBrokersWithoutDefaults(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	cluster.ControlKey(kmsg.CreateTopics.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		refusal := kmsg.CreateTopicsResponseTopic{Topic: "poison", ErrorCode: kerr.InvalidPartitions.Code} // as before Kafka 2.4
		return &kmsg.CreateTopicsResponse{
			Version: request.GetVersion(), Topics: []kmsg.CreateTopicsResponseTopic{refusal},
		}, nil, true
	})
	topic := stockTopic{reading: kafkashard.SubscriberConfig(cluster.ListenAddrs(), "stock")}
	require.ErrorContains(t, topic.subscriber(t).InitializePoisonTopic("poison"), "create it, or set InitializeTopicDetails")
}

// BenchmarkWatermillBacklogHeap reports how much the heap grows while nothing is acknowledged. Both backlogs exceed
// PrefetchBytes, so the figures should be equal.
func BenchmarkWatermillBacklogHeap(b *testing.B) {
	for _, backlog := range []int{10_000, 100_000} {
		b.Run(strconv.Itoa(backlog), func(b *testing.B) {
			topic := topicWithPartitions(b, 1)
			produce(b, topic.kafkashardConfig(), topic.name, recordsWithPadding(backlog, 1000)...)
			for b.Loop() {
				before := heapMiB()
				r := brokers.ReadAhead(b, topic.subscriber(b), topic.name, brokers.DefaultWindow)
				r.WantPayloadsFromTo(1, prefetch.Window)
				time.Sleep(2 * time.Second) // Fetching stops without an event.
				b.ReportMetric(heapMiB()-before, "heap-MiB")
				r.Stop()
			}
		})
	}
}
