package kafka_test

import (
	"context"
	"encoding/binary"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// startRig is a new consumer group with a StartAt, and a topic whose two partitions each have one record from before.
type startRig struct {
	*testing.T
	kind     clientKind
	topic    *stockTopic
	proxy    string // the address through which subscribers reach the broker, or ""
	log      *logs.Recorder
	admin    sarama.ClusterAdmin
	producer *kgo.Client

	before, startAt, after time.Time
}

func onStartRig(t *testing.T, test func(r *startRig)) {
	t.Parallel()
	onStartRigAt(t, config(t).Brokers, test)
}

func onStartRigAt(t *testing.T, addresses []string, test func(r *startRig)) {
	for _, kind := range bothClients {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			start := time.Now().Add(-time.Hour).Truncate(time.Second)
			r := &startRig{
				T: t, kind: kind, topic: stockConfigs(t, 2), log: logs.NewRecorder(),
				before: start.Add(-time.Millisecond), startAt: start, after: start.Add(time.Minute),
			}
			r.topic.reading.Brokers = addresses
			r.topic.settings.Metadata.RefreshFrequency = time.Second // for added partitions
			r.admin = clusterAdmin(t, configFor(addresses))
			r.producer = r.newProducer()
			r.createTopic()
			test(r)
		})
	}
}

func (r *startRig) createTopic() {
	r.topic.name = unique("topic")
	require.NoError(r, r.topic.subscriber(r).SubscribeInitialize(r.topic.name))
	r.write(0, r.before, "old 0")
	r.write(1, r.before, "old 1")
}

func (r *startRig) newProducer(options ...kgo.Opt) *kgo.Client {
	client := testdb.Must(kgo.NewClient(append(options, kgo.SeedBrokers(r.topic.reading.Brokers...),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(100*time.Millisecond))...))(r)
	r.Cleanup(client.Close)
	return client
}

func (r *startRig) write(partition int32, timestamp time.Time, payload string) {
	r.Helper()
	record := &kgo.Record{Topic: r.topic.name, Partition: partition, Timestamp: timestamp, Value: []byte(payload)}
	require.NoError(r, r.producer.ProduceSync(r.Context(), record).FirstErr())
}

func (r *startRig) addThirdPartition() {
	require.NoError(r, r.admin.CreatePartitions(r.topic.name, 3, nil, false))
	wait.Until(r, "the third partition", func() bool {
		topics, err := r.admin.DescribeTopics([]string{r.topic.name})
		return err == nil && len(topics[0].Partitions) == 3
	})
	r.producer = r.newProducer()
}

// offsets returns the group's committed offsets in the first two partitions. A missing one is -1.
func (r *startRig) offsets() []int64 {
	response := testdb.Must(r.admin.ListConsumerGroupOffsets(r.topic.reading.ConsumerGroup, map[string][]int32{r.topic.name: {0, 1}}))(r)
	return list(response.GetBlock(r.topic.name, 0).Offset, response.GetBlock(r.topic.name, 1).Offset)
}

type startingSubscriber interface {
	message.Subscriber
	Ready(context.Context) error
}

// starter is an instance of the service.
type starter struct {
	startingSubscriber
	rig      *startRig
	messages <-chan *message.Message
}

func (r *startRig) newSubscriber() (startingSubscriber, error) {
	if r.kind == onSarama {
		if !r.startAt.IsZero() {
			r.topic.settings.Consumer.Offsets.Initial = sarama.OffsetNewest // as by default
		}
		return kafkashard.NewWatermillSubscriber(r.topic.reading, kafkashard.WatermillOptions{StartAt: r.startAt}, r.log)
	}
	own := r.topic.kafkashardConfig()
	own.StartAt, own.Options = r.startAt, append(own.Options, kgo.SessionTimeout(6*time.Second))
	if address := r.proxy; address != "" {
		own.Options = append(own.Options, kgo.Dialer(func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", address)
		}))
	}
	return kafkashard.NewSubscriber(own, r.log)
}

func (r *startRig) subscribe() *starter {
	subscriber := brokers.Open(r.newSubscriber())(r)
	return &starter{subscriber, r, testdb.Must(subscriber.Subscribe(r.Context(), r.topic.name))(r)}
}

func (s *starter) awaitReady() *starter {
	wait.Until(s.rig, "the subscriber to be ready", func() bool { return s.Ready(s.rig.Context()) == nil })
	return s
}

// wantOnly acks records with these payloads, in any order, and fails at any other.
func (s *starter) wantOnly(want ...string) *starter {
	s.rig.Helper()
	for want = slices.Clone(want); len(want) > 0; {
		payload := payloads(take(s.rig, s.messages, 1))[0]
		require.Contains(s.rig, want, payload)
		want = slices.DeleteFunc(want, func(p string) bool { return p == payload })
	}
	expectNothing(s.rig, s.messages)
	return s
}

func (s *starter) stop() { require.NoError(s.rig, s.Close()) }

func TestNewGroupStartsAtEachPartitionsFirstRecordSinceStartAt(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.write(0, r.startAt, "at the start")
		r.write(0, r.before, "out of order")
		instance := r.subscribe().awaitReady()
		require.Equal(r, list[int64](1, 1), r.offsets(), "a ready subscriber has committed its start")
		r.write(1, r.before, "backdated")
		instance.wantOnly("at the start", "out of order", "backdated")
		require.Empty(r, r.log.Errors())
	})
}

func TestStartAtSkipsNoTransactionThatIsOpenAtTheStart(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.producer = r.newProducer(kgo.TransactionalID(unique("producer")))
		require.NoError(r, r.producer.BeginTransaction())
		r.write(0, r.after, "committed later")
		instance := r.subscribe().awaitReady()
		require.NoError(r, r.producer.EndTransaction(r.Context(), kgo.TryCommit))
		instance.wantOnly("committed later")
	})
}

func TestStartedGroupSkipsNoBackdatedRecordEvenInAnAddedPartition(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.subscribe().awaitReady().stop()
		r.addThirdPartition()
		r.write(1, r.before, "backdated")
		r.write(2, r.before, "added")
		r.subscribe().wantOnly("backdated", "added")
	})
}

func TestRunningGroupWithStartAtReadsAnAddedPartitionFromItsOldestRecord(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		instance := r.subscribe().awaitReady()
		r.addThirdPartition()
		r.write(2, r.before, "added")
		instance.wantOnly("added")
	})
}

func TestGroupWhoseOffsetsAreDeletedReturnsToStartAt(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		requireReturnToStartAt(r, func() { require.NoError(r, r.admin.DeleteConsumerGroup(r.topic.reading.ConsumerGroup)) })
	})
}

func TestGroupWhoseOffsetsExpireReturnsToStartAt(t *testing.T) {
	if !need.Long() {
		t.Skip("offsets expire after a minute at the earliest: set TEST_LONG=1")
	}
	t.Parallel()
	services.Value(t, services.Kafka) // Start a second Kafka only where the tests run with one.
	server := services.NewInstance(t, services.ExpiringKafka)
	onStartRigAt(t, list(server.Value()), func(r *startRig) {
		requireReturnToStartAt(r, func() {
			for limit := time.Now().Add(3 * time.Minute); slices.Max(r.offsets()) >= 0 && time.Now().Before(limit); {
				time.Sleep(time.Second)
			}
		})
	})
}

func requireReturnToStartAt(r *startRig, loseOffsets func()) {
	r.write(0, r.after, "read before")
	r.subscribe().wantOnly("read before").stop()
	r.write(0, r.before, "backdated")
	r.write(1, r.after, "unread")
	loseOffsets()
	require.Equal(r, list[int64](-1, -1), r.offsets())
	r.subscribe().wantOnly("read before", "backdated", "unread")
}

func TestPartitionWhoseOffsetAloneIsDeletedIsReadFromItsOldestRecord(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.subscribe().awaitReady().stop()
		r.write(1, r.before, "backdated")
		require.NoError(r, r.admin.DeleteConsumerGroupOffset(r.topic.reading.ConsumerGroup, r.topic.name, 1))
		r.subscribe().wantOnly("old 1", "backdated")
	})
}

func TestStartThatIsOutOfRangeContinuesAtTheOldestRecord(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.subscribe().awaitReady().stop()
		for _, payload := range list("deleted", "deleted", "retained") {
			r.write(0, r.before, payload)
		}
		require.NoError(r, r.admin.DeleteRecords(r.topic.name, map[int32]int64{0: 3}))
		r.subscribe().wantOnly("retained")
		wait.Until(r, "the warning of deleted records", func() bool {
			return slices.ContainsFunc(r.log.Errors(), func(entry logs.Entry) bool {
				return strings.Contains(entry.Err.Error(), "offsets 1 to 2 were deleted before the group read them")
			})
		})
	})
}

func TestExistingGroupThatGetsAStartAtKeepsItsBacklog(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		start := r.startAt
		r.startAt = time.Time{}
		r.subscribe().wantOnly("old 0", "old 1").stop()
		r.write(0, r.before, "backlog")
		r.startAt = start
		r.subscribe().wantOnly("backlog")
	})
}

// A release without StartAt reads the same offsets, as after a rollback.
func TestInstanceWithoutStartAtContinuesAtTheCommittedStart(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.subscribe().awaitReady().stop()
		r.write(0, r.after, "new")
		r.startAt, r.topic.settings.Consumer.Offsets.Initial = time.Time{}, sarama.OffsetOldest
		r.subscribe().wantOnly("new")
	})
}

func TestStartAtAppliesToAFurtherTopicOfARunningGroup(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		r.subscribe().awaitReady()
		r.createTopic()
		r.write(0, r.after, "new")
		r.subscribe().wantOnly("new")
	})
}

func TestInstancesThatStartTogetherAgreeOnOnePosition(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		first, second := r.subscribe(), r.subscribe()
		written := 0
		writeToBoth := func() {
			written++ // This is also the records' offset.
			r.write(0, r.before, "0/"+strconv.Itoa(written))
			r.write(1, r.before, "1/"+strconv.Itoa(written))
		}
		wait.Until(r, "both instances to be ready", func() bool {
			writeToBoth()
			return first.Ready(r.Context()) == nil && second.Ready(r.Context()) == nil && slices.Min(r.offsets()) >= 0
		})
		writeToBoth()
		unread := map[string]bool{}
		for partition, start := range r.offsets() {
			require.LessOrEqual(r, int(start), written)
			for offset := int(start); offset <= written; offset++ {
				unread[strconv.Itoa(partition)+"/"+strconv.Itoa(offset)] = true
			}
		}
		due := maps.Clone(unread)
		for limit := time.After(wait.Limit()); len(unread) > 0; {
			var msg *message.Message
			select {
			case msg = <-first.messages:
			case msg = <-second.messages:
			case <-limit:
				require.FailNow(r, "records were skipped", "%v", unread)
			}
			require.Contains(r, due, string(msg.Payload), "a record from before the committed start")
			delete(unread, string(msg.Payload))
			msg.Ack()
		}
	})
}

// The member that should commit the start is another program, which only holds partition 0.
func TestStartAtDoesNotWaitForEverForAMemberThatCommitsNothing(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		var hasJoined, holdsZeroOnly atomic.Bool
		// The range strategy gives partition 0 to the least member id, which begins with the client id.
		r.newProducer(kgo.ConsumerGroup(r.topic.reading.ConsumerGroup), kgo.ConsumeTopics(r.topic.name), kgo.ClientID("a"),
			kgo.Balancers(kgo.RangeBalancer()), kgo.DisableAutoCommit(), kgo.HeartbeatInterval(200*time.Millisecond),
			kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, got map[string][]int32) {
				holdsZeroOnly.Store(slices.Equal(got[r.topic.name], list[int32](0)))
				hasJoined.Store(true)
			}))
		wait.Until(r, "the other program to join", hasJoined.Load)
		r.write(1, r.after, "new")
		r.subscribe().wantOnly("new")
		require.True(r, holdsZeroOnly.Load())
	})
}

// hasOffsetCommit reports whether one of the requests in data is an OffsetCommit. Each begins with its size and its key.
func hasOffsetCommit(data []byte) bool {
	for at := 0; at+6 <= len(data); at += 4 + int(binary.BigEndian.Uint32(data[at:])) {
		if binary.BigEndian.Uint16(data[at+4:]) == uint16(kmsg.OffsetCommit) {
			return true
		}
	}
	return false
}

func TestSubscriberReadsNothingUntilItHasCommittedItsStart(t *testing.T) {
	onStartRig(t, func(r *startRig) {
		network := r.topic.throughProxy(r)
		r.proxy = network.Address
		var dropped atomic.Int32
		network.FilterRequests(func(data []byte) bool {
			isCommit := hasOffsetCommit(data)
			if isCommit {
				dropped.Add(1)
			}
			return !isCommit
		})
		r.write(0, r.after, "new")
		instance := r.subscribe()
		wait.Until(r, "a commit to be repeated", func() bool { return dropped.Load() > 1 })
		require.Error(r, instance.Ready(r.Context()))
		instance.wantOnly()
		require.Equal(r, list[int64](-1, -1), r.offsets())

		network.FilterRequests(nil)
		instance.wantOnly("new").awaitReady()
	})
}

func TestStartAtThatWouldSkipRecordsLaterIsRefused(t *testing.T) {
	t.Parallel()
	topic := stockConfigs(t, 1)
	for problem, start := range map[string]time.Time{"time.Now": time.Now(), "future": time.Now().Add(time.Hour).Round(0)} {
		for _, kind := range bothClients {
			_, err := (&startRig{kind: kind, topic: topic, startAt: start}).newSubscriber()
			require.ErrorIs(t, err, ordering.ErrInvalidOption)
			require.ErrorContains(t, err, ".StartAt")
			require.ErrorContains(t, err, problem)
		}
	}
}
