// Package publishers_test checks that Kafka has every record that a publisher has confirmed.
//
// PUBLISH_EVENTS (1000) is how many records are confirmed at least, and PUBLISH_SEED repeats the faults.
package publishers_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

const (
	callers    = 16
	partitions = 4

	// maxBatchBytes is the topic's limit. The clients do not know it, so it is the broker that refuses a larger record.
	maxBatchBytes = 20_000

	eventsPerFault = 200
	patience       = 2 * time.Minute
)

// dialer connects to one address, whatever the broker advertises.
type dialer string

func (d dialer) Dial(network, _ string) (net.Conn, error) { return net.Dial(network, string(d)) }

func openWatermill(brokers []string, through dialer) (message.Publisher, error) {
	config := kafkashard.PublisherConfig(brokers)
	config.OverwriteSaramaConfig.Net.Proxy.Enable, config.OverwriteSaramaConfig.Net.Proxy.Dialer = true, through
	config.OverwriteSaramaConfig.Metadata.Full = false // The server has the topics of all tests.
	return kafkashard.NewWatermillPublisher(config, nil, nil)
}

func openOwn(brokers []string, through dialer) (message.Publisher, error) {
	dial := kgo.Dialer(func(_ context.Context, network, address string) (net.Conn, error) {
		return through.Dial(network, address)
	})
	return kafkashard.NewPublisher(kafkashard.Config{Brokers: brokers, Options: []kgo.Opt{dial}}, nil)
}

// An idempotent producer numbers its records, and the broker confirms a repeated number without storing the record. So
// a client that gives a number out twice loses a record. Clients renumber after a retry and after a failure, which the
// test provokes with connection cuts, lost responses and records that the broker refuses.
func TestTopicHasEveryConfirmedRecordInOrder(t *testing.T) {
	t.Parallel()
	brokers := strings.Split(need.Variable(t, "TEST_KAFKA_BROKERS"), ",")
	seed, events := env.Seed(t, "PUBLISH_SEED"), int64(env.Number(t, "PUBLISH_EVENTS", 1000))
	for name, open := range map[string]func([]string, dialer) (message.Publisher, error){
		"watermill": openWatermill, "own": openOwn,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, topic := createTopic(t, brokers)
			network := proxy.New(t, brokers[0])
			publisher, err := open(brokers, dialer(network.Address))
			require.NoError(t, err)
			defer func() { require.NoError(t, publisher.Close()) }()

			load := &load{publisher: publisher, topic: topic}
			stop := load.start(seed)
			defer stop()
			random := rand.New(rand.NewPCG(seed, callers))
			for goal := int64(eventsPerFault); goal <= events; goal += eventsPerFault {
				require.Eventually(t, func() bool { return load.successes.Load() >= goal }, patience, time.Millisecond,
					"the publisher does not recover")
				require.Positive(t, network.Bytes.Load(), "the publisher does not connect through the proxy")
				breakNetwork(network, random)
			}
			stop()

			t.Logf("%d records were confirmed, and %d calls failed", load.successes.Load(), load.failures.Load())
			load.check(t, readAll(t, client, topic))
		})
	}
}

func breakNetwork(network *proxy.Proxy, random *rand.Rand) {
	duration := time.Duration(random.IntN(300)) * time.Millisecond
	switch random.IntN(3) {
	case 0:
		network.Cut()
	case 1:
		network.Refuse(true)
		time.Sleep(duration)
		network.Refuse(false)
	default:
		network.LoseAnswers(true)
		time.Sleep(duration)
		network.LoseAnswers(false)
	}
}

// load is concurrent callers of one publisher, such as the HTTP handlers of a service. Each has an entity of its own.
type load struct {
	publisher message.Publisher
	topic     string

	confirmed           [callers][]string // the UUIDs for which Publish has returned nil
	successes, failures atomic.Int64
}

func (l *load) start(seed uint64) (stop func()) {
	var stopped atomic.Bool
	var running sync.WaitGroup
	for caller := range callers {
		running.Go(func() {
			random := rand.New(rand.NewPCG(seed, uint64(caller)))
			for n := 0; !stopped.Load(); n++ {
				l.publish(caller, n, random.IntN(50) == 0)
				time.Sleep(time.Duration(random.IntN(10)) * time.Millisecond)
			}
		})
	}
	return func() {
		stopped.Store(true)
		running.Wait()
	}
}

func (l *load) publish(caller, n int, oversized bool) {
	msg := message.NewMessage(fmt.Sprint(caller, "/", n), []byte("{}"))
	msg.Metadata.Set(ordering.PartitionKeyMetadata, fmt.Sprint("entity-", caller))
	if oversized {
		msg.Payload = make([]byte, 2*maxBatchBytes)
		_, _ = rand.NewChaCha8([32]byte{}).Read(msg.Payload) // It must not compress. Read never fails.
	}
	if err := l.publisher.Publish(l.topic, msg); err != nil {
		l.failures.Add(1)
		return
	}
	l.successes.Add(1)
	l.confirmed[caller] = append(l.confirmed[caller], msg.UUID)
}

// check allows records whose Publish has failed, because the outcome of such a call can be unknown.
func (l *load) check(t *testing.T, offsets map[string][]int64) {
	t.Helper()
	var lost, doubled, overtaken []string
	for _, uuids := range l.confirmed {
		previous := int64(-1)
		for _, uuid := range uuids {
			switch stored := offsets[uuid]; {
			case len(stored) == 0:
				lost = append(lost, uuid)
			case len(stored) > 1:
				doubled = append(doubled, uuid)
			case stored[0] < previous:
				overtaken = append(overtaken, uuid)
			default:
				previous = stored[0]
			}
		}
	}
	require.Empty(t, lost, "Publish has confirmed records that the topic does not have")
	require.Empty(t, overtaken, "records are stored before their predecessors")
	require.Empty(t, doubled, "idempotence has not dropped the retries of these records")
}

func createTopic(t *testing.T, brokers []string) (sarama.Client, string) {
	t.Helper()
	config := kafkashard.SubscriberConfig(brokers, "").OverwriteSaramaConfig
	config.Admin.Timeout = 25 * time.Second // With ZooKeeper, a busy broker needs more than the default to create a topic.
	client, err := sarama.NewClient(brokers, config)
	require.NoError(t, err)
	admin, err := sarama.NewClusterAdminFromClient(client)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, admin.Close()) })

	topic := "confirmed-" + watermill.NewShortUUID()
	require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{
		NumPartitions: partitions, ReplicationFactor: 1,
		ConfigEntries: map[string]*string{"max.message.bytes": new(fmt.Sprint(maxBatchBytes))},
	}, false))
	for partition := range int32(partitions) {
		require.Eventually(t, func() bool {
			_, err := client.GetOffset(topic, partition, sarama.OffsetNewest)
			return err == nil
		}, patience, 20*time.Millisecond, "partition %d has no leader", partition)
	}
	return client, topic
}

// readAll returns the offsets at which each UUID is stored.
func readAll(t *testing.T, client sarama.Client, topic string) map[string][]int64 {
	t.Helper()
	consumer, err := sarama.NewConsumerFromClient(client)
	require.NoError(t, err)
	offsets := map[string][]int64{}
	for partition := range int32(partitions) {
		reader, err := consumer.ConsumePartition(topic, partition, sarama.OffsetOldest)
		require.NoError(t, err)
		for next := int64(0); next < reader.HighWaterMarkOffset(); {
			select {
			case record := <-reader.Messages():
				msg, err := kafkashard.Marshaler{}.Unmarshal(record)
				require.NoError(t, err)
				offsets[msg.UUID], next = append(offsets[msg.UUID], record.Offset), record.Offset+1
			case <-time.After(patience):
				require.FailNow(t, "no record", "partition %d, offset %d", partition, next)
			}
		}
		require.NoError(t, reader.Close())
	}
	return offsets
}
