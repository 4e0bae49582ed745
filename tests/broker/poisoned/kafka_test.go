package poisoned_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func (r *rig) kafkaClient(options ...kgo.Opt) *kgo.Client {
	client := testdb.Must(kgo.NewClient(append(options, kgo.SeedBrokers(r.brokers()...))...))(r)
	r.Cleanup(client.Close)
	return client
}

func TestTransactionalServiceIsRepairedAndNotFenced(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		transactional := r.config()
		transactional.Kafka = func(c *kafkashard.Config) { c.TransactionalID = r.topic }
		publisher, reading, err := broker.Open(r.url, transactional, nil)
		require.NoError(r, err)
		defer func() { _ = errors.Join(publisher.Close(), reading.Close()) }()
		running := *r
		running.publisher = publisher

		aborting := r.kafkaClient(kgo.TransactionalID(r.topic + "-aborting"))
		for _, uuids := range []string{"01234", "56789"} {
			running.poisonEachCharacter(uuids)
			require.NoError(r, aborting.BeginTransaction())
			require.NoError(r, aborting.ProduceSync(r.Context(), &kgo.Record{Topic: r.poisonTopic, Key: []byte("order-7")}).FirstErr())
			require.Contains(r, r.runPoisonedCommand("list"), "open transaction")
			require.NoError(r, aborting.EndTransaction(r.Context(), kgo.TryAbort))
		}
		r.await("the markers", func() bool { return !strings.Contains(r.runPoisonedCommand("list"), "open transaction") })

		queue := testdb.Must(broker.NewPoisonQueue(r.url, transactional, r.poisonTopic, broker.PoisonOptions{}))(r)
		require.Equal(r, 10, testdb.Must(queue.Requeue(r.Context(), nil, broker.RepairOptions{}))(r))
		require.Empty(r, r.list(r.poisonTopic))
		require.Equal(r, "0123456789", r.joinedUUIDs(r.topic))
		running.poisonEachCharacter("a")
	})
}

func TestCompactedTopicNeedsBothFlags(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		compacted := sarama.TopicDetail{
			NumPartitions: shards, ReplicationFactor: 1, ConfigEntries: map[string]*string{"cleanup.policy": new("compact,delete")},
		}
		require.NoError(r, r.admin().CreateTopic(r.topic, &compacted, false))
		r.createAndPoison1234()
		for _, flag := range []string{"--yes", "--all-groups", "--any-order"} {
			require.Contains(r, r.poisonedFails("requeue", "--all", "--yes", flag), "it is compacted")
		}
		require.Contains(r, r.poisonedFails("requeue", "1"), "add --any-order together with --all-groups")
		require.Contains(r, r.runPoisonedCommand("requeue", "1", "--yes", "--any-order", "--all-groups"), "it is compacted")
		require.Equal(r, "1", r.joinedUUIDs(r.topic))
	})
}

func TestGroupWithoutOffsetsCountsAsAReader(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		member := r.kafkaClient(kgo.ConsumerGroup(r.topic+".mail"), kgo.ConsumeTopics(r.topic), kgo.DisableAutoCommit())
		r.await("the member", func() bool { _, generation := member.GroupMetadata(); return generation > 0 })
		require.Contains(r, r.poisonedFails("requeue", "1"), r.topic+".mail")
		require.Contains(r, r.poisonedFails("list", "--progress-group", r.topic+".mail"), "has a consumer")
	})
}

func TestOperatorLearnsOfExpiryAndOfMissingOffsets(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		const warning = "already requeued or discarded may be included"
		r.createAndPoison1234()
		require.Contains(r, r.runPoisonedCommand("list"), "the oldest dead letter expires at")
		require.Contains(r, r.runPoisonedCommand("requeue", "--all", "--dry-run"), "this check cannot see")
		require.Contains(r, r.runPoisonedCommand("discard", "2", "--yes"), warning)
		require.NotContains(r, r.runPoisonedCommand("discard", "4", "--yes"), warning)

		require.NoError(r, r.admin().DeleteConsumerGroup(r.group+".poisoned"))
		require.Contains(r, r.runAndWantExit(2, r.command(poisonedProgram, "requeue", "--all")), warning)
		require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic), "a repair neither deletes nor copies records")
	})
}

func TestForeignRecordsReturnWithTheirKeysAndHeaders(t *testing.T) {
	on(t, []setUp{kafka, {services.Kafka, watermillClients}}, func(r *rig) {
		s := r.startRecorder()
		producer := r.kafkaClient()
		const orders = 10
		for i := range byte(orders) {
			record := &kgo.Record{Topic: r.topic, Key: []byte{0xff, i}, Headers: []kgo.RecordHeader{{Key: "CC", Value: []byte("x")}}}
			require.NoError(r, producer.ProduceSync(r.Context(), record).FirstErr())
		}
		s.repairAfterDeadLetters(orders)
		r.runPoisonedCommand("requeue", "--all", "--yes")
		keys := map[string]bool{}
		for range orders {
			msg := s.next()
			keys[testdb.Must(kafkashard.RecordKey(msg))(r)] = true
			require.Equal(r, "x", msg.Metadata["CC"])
			require.Nil(r, msg.Payload)
		}
		require.Len(r, keys, orders)
	})
}

// A new cluster has no group coordinator at first, and a running one has none during a failover.
func TestRepairWaitsForKafkasGroupCoordinator(t *testing.T) {
	t.Parallel()
	cluster, err := kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(1, "poison"))
	require.NoError(t, err)
	defer cluster.Close()
	var refusals atomic.Int32
	cluster.ControlKey(kmsg.FindCoordinator.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		if cluster.KeepControl(); refusals.Add(1) > 3 {
			return nil, nil, false
		}
		response := request.ResponseKind().(*kmsg.FindCoordinatorResponse)
		for _, key := range request.(*kmsg.FindCoordinatorRequest).CoordinatorKeys {
			response.Coordinators = append(response.Coordinators,
				kmsg.FindCoordinatorResponseCoordinator{Key: key, ErrorCode: kerr.CoordinatorNotAvailable.Code})
		}
		return response, nil, true
	})
	queue, err := broker.NewPoisonQueue("kafka://"+cluster.ListenAddrs()[0], broker.Config{Group: "stock"}, "poison",
		broker.PoisonOptions{})
	require.NoError(t, err)
	_, err = queue.Discard(t.Context(), nil, broker.RepairOptions{})
	require.False(t, kerr.IsRetriable(err), "%v", err)
	require.Greater(t, refusals.Load(), int32(3), "the repair has not met all three refusals")
	require.ErrorContains(t, err, `"stock"`) // The coordinator has said that this group does not exist.
}

func TestGroupsOfTheNewProtocolAreFound(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		r.createAndPoison1234()
		join := func(group string) {
			member := r.kafkaClient(kgo.ConsumerGroup(group), kgo.ConsumeTopics(r.topic), kgo.DisableAutoCommit(),
				kgo.ServerSideBalancer())
			r.await("the member", func() bool { _, epoch := member.GroupMetadata(); return epoch > 0 })
		}
		join(r.group)
		require.Contains(r, r.poisonedFails("list", "--group", r.group+"s"), "there is no consumer group")
		r.runPoisonedCommand("requeue", "1")

		status := r.topic + ".status"
		join(status)
		require.Contains(r, r.poisonedFails("requeue", "2", "--also-group", status), "receive a requeued record too")
		require.Contains(r, r.poisonedFails("list", "--progress-group", status), "has a consumer")
	})
}
