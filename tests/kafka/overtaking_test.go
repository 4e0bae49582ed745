package kafka_test

import (
	"bytes"
	"runtime"
	"strconv"
	"sync/atomic"
	"testing"
	"time"
	"weak"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// overtaking is a set-up in which a record can finish before an earlier one of its partition.
type overtaking struct{ client, through string }

var overtakingSetUps = []overtaking{
	{"franz-go", "Concurrency"}, {"franz-go", "plugin"}, {"sarama", "Concurrency"}, {"sarama", "plugin"},
}

func (o overtaking) String() string { return o.client + "/" + o.through }

// start returns the first message that arrives, which it leaves unacked, and the channel of the others.
func (o overtaking) start(t testing.TB, topic *stockTopic, hooks ...kgo.Hook) (*message.Message, <-chan *message.Message) {
	t.Helper()
	own := topic.kafkashardConfig()
	own.Options = append(own.Options, kgo.WithHooks(hooks...))
	own.CloseTimeout, topic.options.CloseTimeout = time.Second, time.Second
	var sub message.Subscriber = topic.subscriber(t)
	if o.client == "franz-go" {
		sub = subscriber(t, own)
	}
	ctx := t.Context()
	if o.through == "plugin" {
		var reader *prefetch.Reader
		ctx, reader = prefetch.NewReader(ctx)
		reader.SetWindow(1000)
	}
	messages, err := sub.Subscribe(ctx, topic.name)
	require.NoError(t, err)
	first := receive(t, messages)
	if o.through == "Concurrency" {
		askForConcurrency(first)
	}
	return first, messages
}

// askForConcurrency lets 16 record keys of a subscription run at once, as NewPartitioning does through its first message.
func askForConcurrency(first *message.Message) {
	prefetch.PlaceOf(first, false).Ask(&prefetch.Concurrency{
		Limit: 16, Entity: kafkashard.RecordKey, WarnOfNoKey: func() {}, Logger: watermill.NopLogger{},
	})
}

// produceBatched writes records in as few batches as possible.
func (s *stockTopic) produceBatched(t testing.TB, codec kgo.CompressionCodec, records ...*kgo.Record) {
	t.Helper()
	brokers.AwaitLeaders(t, s.reading.Brokers, s.name)
	client, err := kgo.NewClient(kgo.SeedBrokers(s.reading.Brokers...), kgo.DefaultProduceTopic(s.name),
		kgo.ProducerBatchCompression(codec), kgo.ManualFlushing(), kgo.MaxBufferedRecords(len(records)))
	require.NoError(t, err)
	defer client.Close()
	result := kgo.AbortingFirstErrPromise(client)
	for _, record := range records {
		client.Produce(t.Context(), record, result.Promise())
	}
	require.NoError(t, client.Flush(t.Context()))
	require.NoError(t, result.Err())
}

// fetchProbe points weakly into the memory in which a client has received the record at offset 0.
type fetchProbe struct {
	memory atomic.Pointer[weak.Pointer[byte]]
}

func (p *fetchProbe) note(offset int64, key []byte) {
	if offset == 0 {
		p.memory.Store(new(weak.Make(&key[0])))
	}
}

func (p *fetchProbe) OnFetchRecordBuffered(r *kgo.Record) { p.note(r.Offset, r.Key) }

func (p *fetchProbe) Unmarshal(raw *sarama.ConsumerMessage) (*message.Message, error) {
	p.note(raw.Offset, raw.Key)
	return kafka.DefaultMarshaler{}.Unmarshal(raw)
}

func TestOvertakenRecordsLetGoOfTheirFetchAndStayIntact(t *testing.T) {
	t.Parallel()
	for _, setUp := range overtakingSetUps {
		t.Run(setUp.String(), func(t *testing.T) {
			t.Parallel()
			topic, probe := topicWithPartitions(t, 1), &fetchProbe{}
			topic.reading.Unmarshaler = probe
			values := [][]byte{[]byte("1"), nil, {}}
			records := recordsWithKeys("waits", "waits", "waits", "passes")
			for i, value := range values {
				records[i].Value, records[i].Headers = value, []kgo.RecordHeader{{Key: "version", Value: []byte("7")}}
			}
			topic.produceBatched(t, kgo.NoCompression(), records...)
			first, messages := setUp.start(t, topic, probe)
			waiting := []*message.Message{first}
			if setUp.through == "plugin" {
				waiting = append(waiting, receive(t, messages), receive(t, messages))
			}
			take(t, messages, 1)
			topic.produceBatched(t, kgo.NoCompression(), recordsWithKeys("passes")...) // A client may keep its latest fetch.
			take(t, messages, 1)

			require.Eventually(t, func() bool {
				runtime.GC()
				return probe.memory.Load().Value() == nil
			}, patience, 100*time.Millisecond, "the first fetch is still in memory")

			for _, msg := range waiting {
				msg.Nack()
			}
			redelivered := take(t, messages, len(values))
			require.Equal(t, first.Metadata, redelivered[0].Metadata)
			for i, msg := range redelivered {
				require.Equal(t, values[i], []byte(msg.Payload))
				require.Equal(t, "waits", string(prefetch.PositionFrom(msg.Context()).RecordKey))
			}
		})
	}
}

func TestOvertakersShareACommitIfAutoCommitIsOff(t *testing.T) {
	t.Parallel()
	for _, through := range []string{"Concurrency", "plugin"} {
		t.Run(through, func(t *testing.T) {
			t.Parallel()
			const count = 200
			topic := stockConfigs(t, 1)
			cluster := fake(t, kfake.SeedTopics(1, topic.name))
			var commits atomic.Int64
			cluster.ControlKey(kmsg.OffsetCommit.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
				commits.Add(1)
				return nil, nil, false
			})
			topic.reading.Brokers, topic.settings.Consumer.Offsets.AutoCommit.Enable = cluster.ListenAddrs(), false
			produce(t, topic.kafkashardConfig(), topic.name, recordsWithKeys("waits")...)
			first, messages := overtaking{"sarama", through}.start(t, topic)
			produce(t, topic.kafkashardConfig(), topic.name, numberedRecords(count-1)...)
			take(t, messages, count-1)
			first.Ack()
			admin := topic.admin(t)
			require.Eventually(t, func() bool { return topic.committed(t, admin)[0] == count }, patience, 20*time.Millisecond)
			require.Less(t, commits.Load(), int64(10))
		})
	}
}

// BenchmarkWaitingRecordsHeap reports how much the heap has grown when a partition has got as far as it can. It has
// 20,000 records of 10 kB, of which 1% belong to an entity that waits.
func BenchmarkWaitingRecordsHeap(b *testing.B) {
	const count, every = 20_000, 100
	value := bytes.Repeat([]byte("0123456789"), 1000)
	for name, codec := range map[string]kgo.CompressionCodec{"none": kgo.NoCompression(), "snappy": kgo.SnappyCompression()} {
		topic, records := topicWithPartitions(b, 1), make([]*kgo.Record, count)
		for i := range records {
			records[i] = &kgo.Record{Key: []byte(strconv.Itoa(i % every)), Value: value}
		}
		topic.produceBatched(b, codec, records...)
		for _, setUp := range overtakingSetUps {
			b.Run(name+"/"+setUp.String(), func(b *testing.B) {
				topic.reading.ConsumerGroup = unique("group")
				before := heapMiB()
				_, messages := setUp.start(b, topic)
				b.ReportMetric(float64(ackAllBut("0", messages)), "overtakers")
				b.ReportMetric(heapMiB()-before, "heap-MiB")
				b.ReportMetric(0, "ns/op")
			})
		}
		require.NoError(b, clusterAdmin(b, topic.kafkashardConfig()).DeleteTopic(topic.name))
	}
}

// ackAllBut acks the messages of other record keys until no more arrive, and returns their number.
func ackAllBut(waiting string, messages <-chan *message.Message) (acked int) {
	for {
		select {
		case msg := <-messages:
			if key, _ := kafkashard.RecordKey(msg); key != waiting {
				msg.Ack()
				acked++
			}
		case <-time.After(3 * time.Second):
			return acked
		}
	}
}

func heapMiB() float64 {
	runtime.GC()
	runtime.GC() // The first run only demotes the contents of pools.
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc) / (1 << 20)
}
