package kafka_test

import (
	"context"
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// K6, B77: each key goes to the partition of the chosen partitioner, by default
// the Java client's.
func TestChosenPartitioner(t *testing.T) {
	t.Parallel()
	for _, p := range []ordering.Partitioner{
		"", ordering.Murmur2Partitioner, ordering.CRC32Partitioner, ordering.FNV1aPartitioner, ordering.FNV1aReferencePartitioner,
	} {
		config, topic := config(t), unique("topic")
		config.Partitioner, config.Shards = p, 7
		messages := make([]*message.Message, 30)
		for i := range messages {
			messages[i] = event(strconv.Itoa(i), "")
		}
		require.NoError(t, publisher(t, config).Publish(topic, messages...))
		for _, msg := range take(t, subscribe(t, config, topic), len(messages)) {
			key := msg.Metadata.Get(ordering.PartitionKeyMetadata)
			require.Equal(t, strconv.Itoa(p.Shard(key, 7)), msg.Metadata.Get(kafkashard.PartitionMetadata), "%s %s", p, key)
		}
	}
}

// A topic with too few partitions is refused on every way to it. Without
// Config.Shards any is taken, and a new topic gets the default.
func TestShards(t *testing.T) {
	t.Parallel()
	config, topic, fresh := config(t), unique("topic"), unique("topic")
	require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
	config.Shards = 5
	_, err := subscriber(t, config).Subscribe(t.Context(), topic)
	require.ErrorIs(t, err, ordering.ErrShards)
	require.ErrorIs(t, subscriber(t, config).SubscribeInitialize(topic), ordering.ErrShards)
	err = publisher(t, config).Publish(topic, event("a", ""))
	require.ErrorIs(t, err, ordering.ErrShards)
	require.ErrorContains(t, err, "has 4 partitions, Config.Shards is 5")

	config.Shards = 0
	require.NoError(t, publisher(t, config).Publish(topic, event("a", "")))
	require.NoError(t, publisher(t, config).Publish(fresh, event("a", "")))
	config.Shards = 8
	require.NoError(t, subscriber(t, config).SubscribeInitialize(fresh))
}

// Brokers with ZooKeeper respond that a topic exists while they are still deleting it.
func TestTopicIsCreatedOnceItsDeletionHasEnded(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	deleting := cluster.Fault(kfake.Fault{Keys: list(kmsg.CreateTopics), Err: kerr.TopicAlreadyExists})
	require.NoError(t, publisher(t, configFor(cluster.ListenAddrs())).Publish("orders", event("a", "")))
	require.Positive(t, deleting.Hits(), "no creation was refused")
}

// B78: partitions are added to a topic, and its keys would move to them. The publisher refuses to
// go on as soon as it knows. B67: a group that runs gets the messages of the new ones from the first on.
func TestPartitionsAreAddedB67B78(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.Options = append(config.Options, kgo.MetadataMaxAge(time.Second))
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, event("a", "1")))
	messages := subscribe(t, config, topic)
	take(t, messages, 1)

	admin, err := sarama.NewClusterAdmin(config.Brokers, nil)
	require.NoError(t, err)
	defer admin.Close() //nolint:errcheck // it has done its work
	require.NoError(t, admin.CreatePartitions(topic, 8, nil, false))
	sent := 0
	require.Eventually(t, func() bool {
		if err = pub.Publish(topic, event("a", "")); err == nil {
			sent++
		}
		return err != nil
	}, patience, 10*time.Millisecond)
	require.ErrorIs(t, err, ordering.ErrShards)
	require.ErrorContains(t, err, "had 4 partitions and has 8 now")
	take(t, messages, sent)

	config.Shards = 8
	pub = publisher(t, config)
	for key := range 20 {
		require.NoError(t, pub.Publish(topic, event(strconv.Itoa(key), "")))
	}
	take(t, messages, 20)
}

// After a message that is refused no later one of its entity is sent, and the error says
// what became of each.
func TestFailedMessageStopsTheCall(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	a1, b1, c1 := event("a", "a1"), event("b", strings.Repeat("b", 2<<20)), event("c", "c1")
	b2, a2 := event("b", "b2"), event("a", "a2")
	pub := publisher(t, config)
	err := pub.Publish(topic, a1, b1, c1, b2, a2)
	var failed *ordering.PublishError
	require.ErrorAs(t, err, &failed)
	require.ErrorIs(t, err, ordering.ErrInvalidMessage)
	require.Equal(t, uuids(b1), failed.Refused)
	require.Equal(t, uuids(b2, a2), failed.Unsent)

	require.NoError(t, pub.Publish(topic, b2, a2))
	require.ElementsMatch(t, []string{"a1", "c1", "b2", "a2"}, payloads(take(t, subscribe(t, config, topic), 4)))
}

// B84: when the cluster gives no answer, Publish ends in time and says that it does not know;
// afterwards it works again, and nothing is overtaken.
func TestPublishIsBoundedB84(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	config, topic := configFor(cluster.ListenAddrs()), unique("topic")
	config.PublishTimeout = time.Second
	pub := publisher(t, config)
	require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
	var gone atomic.Bool
	gone.Store(true)
	cluster.ControlKey(int16(kmsg.Produce), func(kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		if gone.Load() {
			return nil, errors.New("cut"), true
		}
		return nil, nil, false
	})
	messages := series("a", 2)
	var failed *ordering.PublishError
	require.ErrorAs(t, pub.Publish(topic, messages...), &failed)
	require.ErrorIs(t, failed, context.DeadlineExceeded)
	require.ErrorContains(t, failed, "advertised.listeners", "a wrong address looks the same")
	require.Equal(t, uuids(messages[0]), failed.Unknown)
	require.Equal(t, uuids(messages[1]), failed.Unsent)

	gone.Store(false)
	require.NoError(t, pub.Publish(topic, event("a", "later")))
	stored := subscribe(t, config, topic)
	first := string(take(t, stored, 1)[0].Payload)
	if first == "1" { // it was stored after all
		first = string(take(t, stored, 1)[0].Payload)
	}
	require.Equal(t, "later", first)
}

// K5: with a transactional id a Publish is seen as a whole or not at all, and the
// next one works.
func TestTransactionalPublish(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.TransactionalID = unique("id")
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, series("a", 3)...))

	failing := append(series("a", 2), event("other", strings.Repeat("x", 2<<20)), event("a", "after"))
	var failed *ordering.PublishError
	require.ErrorAs(t, pub.Publish(topic, failing...), &failed)
	require.Equal(t, ordering.PublishError{Topic: topic, Unsent: uuids(failing...), Err: failed.Err}, *failed)

	var wg sync.WaitGroup
	errs := make([]error, 3)
	for i := range errs {
		wg.Go(func() { errs[i] = pub.Publish(topic, event("a", "4"), event("a", "5")) })
	}
	wg.Wait()
	require.NoError(t, errors.Join(errs...))
	got := payloads(take(t, subscribe(t, config, topic), 9))
	require.Equal(t, []string{"1", "2", "3", "4", "5", "4", "5", "4", "5"}, got, "nothing of the aborted one, and no two mixed")
}

// A transaction that failed after more than ten seconds was not ended: consumers waited for Kafka's timeout.
func TestFailedTransactionEnds(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	config, topic := configFor(cluster.ListenAddrs()), unique("topic")
	config.TransactionalID, config.PublishTimeout = unique("id"), 11*time.Second
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, event("a", "1")))
	var aborted atomic.Bool
	cluster.Control(func(request kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		switch request := request.(type) {
		case *kmsg.EndTxnRequest:
			aborted.Store(!request.Commit)
		case *kmsg.ProduceRequest:
			response := request.ResponseKind().(*kmsg.ProduceResponse)
			for _, asked := range request.Topics {
				answer := kmsg.NewProduceResponseTopic()
				answer.Topic, answer.TopicID = asked.Topic, asked.TopicID
				for _, p := range asked.Partitions {
					partition := kmsg.NewProduceResponseTopicPartition()
					partition.Partition, partition.ErrorCode = p.Partition, kerr.NotEnoughReplicas.Code
					answer.Partitions = append(answer.Partitions, partition)
				}
				response.Topics = append(response.Topics, answer)
			}
			return response, nil, true
		}
		return nil, nil, false
	})
	require.Error(t, pub.Publish(topic, event("a", "2")))
	require.True(t, aborted.Load())
}

// K3: of two with one id, the later one goes on, whatever the other one tries.
func TestTransactionalIDFencesTheOther(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.TransactionalID = unique("id")
	first := publisher(t, config)
	require.NoError(t, first.Publish(topic, event("a", "first")))
	second := publisher(t, config)
	require.NoError(t, second.Publish(topic, event("a", "second")))
	for range 3 {
		var failed *ordering.PublishError
		require.ErrorAs(t, first.Publish(topic, event("a", "zombie")), &failed)
		require.Empty(t, failed.Unknown)
	}
	require.ErrorContains(t, first.Publish(topic, event("a", "zombie")), "this publisher is fenced")
	require.NoError(t, second.Publish(topic, event("a", "goes on")))
	require.Equal(t, []string{"first", "second", "goes on"}, payloads(take(t, subscribe(t, config, topic), 3)))
}

// After brokers had not answered for ten seconds, a publisher with a transactional id refused every message until its
// process was restarted: it was still in the transaction that it could not end.
func TestTransactionalPublishGoesOnAfterAnOutage(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	subscribed := config
	var away atomic.Bool
	// A new broker first creates the topic and its log of transactions, which must not count against the short limit.
	config.TransactionalID = unique("id")
	require.NoError(t, publisher(t, config).Publish(topic, event("a", "0")))
	config.PublishTimeout = 5 * time.Second
	config.Options = append(config.Options, kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return cutConn{conn, &away}, err
	}))
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, event("a", "1")))
	away.Store(true)
	require.Error(t, pub.Publish(topic, event("a", "2")))
	away.Store(false)
	require.NoError(t, pub.Publish(topic, event("a", "3")))
	require.Equal(t, []string{"0", "1", "3"}, payloads(take(t, subscribe(t, subscribed, topic), 3)))
}

// cutConn is a connection that ends while the broker is away.
type cutConn struct {
	net.Conn
	away *atomic.Bool
}

func (c cutConn) Write(b []byte) (int, error) {
	if c.away.Load() {
		return 0, errors.Join(io.ErrUnexpectedEOF, c.Close())
	}
	return c.Conn.Write(b)
}

func TestTimeoutOfALargePublishNamesItsSizeUnlessTheBrokersFallSilent(t *testing.T) {
	t.Parallel()
	const remedy, blame = "publish fewer messages in each call", "check that the brokers are healthy"
	for name, test := range map[string]struct {
		responses    int32
		want, wantNo string
	}{
		"healthy": {responses: 1000, want: remedy, wantNo: blame},
		"silent":  {responses: 2, want: blame, wantNo: remedy},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := fake(t)
			config, topic := configFor(cluster.ListenAddrs()), unique("topic")
			config.PublishTimeout = 5 * time.Second
			pub := publisher(t, config)
			require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
			var requests atomic.Int32
			cluster.ControlKey(int16(kmsg.Produce), func(kmsg.Request) (kmsg.Response, error, bool) {
				cluster.KeepControl()
				if requests.Add(1) > test.responses {
					return nil, errors.New("cut"), true
				}
				time.Sleep(20 * time.Millisecond) // a round trip
				return nil, nil, false
			})
			err := pub.Publish(topic, series("a", 1000)...)
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.ErrorContains(t, err, test.want)
			require.NotContains(t, err.Error(), test.wantNo)
		})
	}
}
