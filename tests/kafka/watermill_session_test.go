package kafka_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestWatermillSubscriberLetsAHandlerFinishInARebalance(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.CloseTimeout = time.Hour
	topic.publish(t, event("a", "1"))
	running := receive(t, topic.subscribe(t))
	defer running.Ack()

	topic.subscribe(t)
	admin := topic.admin(t)
	require.Eventually(t, func() bool { return topic.describeGroup(t, admin).State == "PreparingRebalance" },
		time.Minute, 20*time.Millisecond)
	select {
	case <-running.Context().Done():
		t.Fatal("the handler was cancelled although the instance still owns the partition")
	case <-time.After(2*topic.settings.Consumer.Group.Heartbeat.Interval + quiet):
	}
}

func TestWatermillSubscriberCancelsHandlersWhenItIsExpelled(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.options.CloseTimeout = time.Hour
	topic.publish(t, event("a", "1"))
	messages := topic.subscribe(t)
	running := receive(t, messages)

	admin, leave := topic.admin(t), kmsg.NewPtrLeaveGroupRequest()
	leave.Group = topic.reading.ConsumerGroup
	leave.Members = []kmsg.LeaveGroupRequestMember{{MemberID: topic.describeGroup(t, admin).Members[0].MemberID}}
	response, err := leave.RequestWith(t.Context(), admin)
	require.NoError(t, err)
	require.NoError(t, kerr.ErrorForCode(response.ErrorCode))

	brokers.Await(t, running.Context().Done(), "the handler is cancelled")
	running.Nack()
	require.Equal(t, running.UUID, take(t, messages, 1)[0].UUID)
}

func TestGroupThatStartsAtTheNewestKeepsItsPlaceOnQuietPartitions(t *testing.T) {
	t.Parallel()
	for name, autoCommit := range map[string]bool{"auto-commit": true, "manual commit": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			topic := topicWithPartitions(t, 2)
			offsets := &topic.settings.Consumer.Offsets
			offsets.Initial, offsets.AutoCommit.Enable, offsets.AutoCommit.Interval = sarama.OffsetNewest, autoCommit, time.Hour
			produce(t, topic.kafkashardConfig(), topic.name, &kgo.Record{Value: []byte("before the group")})
			first, admin := topic.subscriber(t), topic.admin(t)
			_, err := first.Subscribe(t.Context(), topic.name)
			require.NoError(t, err)
			require.Eventually(t, func() bool { return len(topic.committed(t, admin)) == 2 }, patience, 20*time.Millisecond)
			require.NoError(t, first.Close())

			produce(t, topic.kafkashardConfig(), topic.name, &kgo.Record{Value: []byte("1")}, &kgo.Record{Value: []byte("2"), Partition: 1})
			require.ElementsMatch(t, []string{"1", "2"}, payloads(take(t, topic.subscribe(t), 2)))
		})
	}
}

// The broker answers a connection's requests in order, and holds a fetch at the end of a partition for MaxWaitTime.
func TestCommitDoesNotWaitBehindAnIdleFetch(t *testing.T) {
	t.Parallel()
	topic := topicWithPartitions(t, 1)
	topic.settings.Consumer.Offsets.AutoCommit.Enable = false
	topic.settings.Consumer.MaxWaitTime, topic.settings.Net.ReadTimeout = 5*time.Minute, time.Hour
	topic.settings.Consumer.Group.Session.Timeout = 5 * time.Minute
	topic.publish(t, series("a", 20)...)
	defer topic.throughProxy(t).Refuse(true) // Close would wait for the fetch.

	take(t, topic.subscribe(t), 20)
	require.GreaterOrEqual(t, topic.committed(t, topic.admin(t))[0], int64(19))
}

// staticTopics returns topics that share a consumer group and the instance id "pod-0". A member that is left behind
// keeps its partitions for longer than the test waits.
func staticTopics(t *testing.T) (orders, payments *stockTopic) {
	t.Helper()
	orders, payments = topicWithPartitions(t, 1), topicWithPartitions(t, 1)
	orders.settings.Version, orders.settings.Consumer.Group.InstanceId = sarama.V2_8_0_0, "pod-0"
	orders.settings.Consumer.Group.Session.Timeout = 5 * time.Minute
	payments.reading = orders.reading
	return orders, payments
}

// requireMessageFromEach subscribes to the topics in turn, and requires a new message of each, and no error in the log.
func requireMessageFromEach(t *testing.T, topics ...*stockTopic) {
	t.Helper()
	log := logs.NewRecorder()
	sub := brokers.Open(kafkashard.NewWatermillSubscriber(topics[0].reading, topics[0].options, log))(t)
	channels := make([]<-chan *message.Message, len(topics))
	for i, topic := range topics {
		var err error
		channels[i], err = sub.Subscribe(t.Context(), topic.name)
		require.NoError(t, err)
	}
	for i, topic := range topics {
		msg := event("a", topic.name)
		topic.publish(t, msg)
		for got := (&message.Message{}); got.UUID != msg.UUID; { // A rebalance can repeat an earlier one.
			got = take(t, channels[i], 1)[0]
			require.Equal(t, topic.name, string(got.Payload))
		}
	}
	require.NoError(t, sub.Close())
	require.Empty(t, log.Errors())
}

func TestStaticMemberWithOneTopicKeepsItsID(t *testing.T) {
	t.Parallel()
	orders, _ := staticTopics(t)
	for range 2 {
		requireMessageFromEach(t, orders)
		require.Equal(t, []string{"pod-0"}, orders.instanceIDs(t))
	}
}

// A Router starts its handlers in random order.
func TestStaticMemberReadsTwoTopicsUnderTheSameIDsAfterARestart(t *testing.T) {
	t.Parallel()
	orders, payments := staticTopics(t)
	requireMessageFromEach(t, orders, payments)
	ids := orders.instanceIDs(t)
	require.Len(t, ids, 2)
	require.Equal(t, "pod-0", ids[0])

	requireMessageFromEach(t, payments, orders)
	require.Equal(t, ids, orders.instanceIDs(t))
}

// Subscribers know nothing of each other, so both can begin with the configured id.
func TestStaticMembersOfTwoSubscribersStopFencingEachOther(t *testing.T) {
	t.Parallel()
	orders, payments := staticTopics(t)
	channels := map[*stockTopic]<-chan *message.Message{orders: orders.subscribe(t), payments: payments.subscribe(t)}
	require.Eventually(t, func() bool { return len(orders.instanceIDs(t)) == 2 }, time.Minute, quiet)
	for topic, messages := range channels {
		topic.publish(t, event("a", topic.name))
		require.Equal(t, []string{topic.name}, payloads(take(t, messages, 1)))
	}
}

// Kafka gives a static member that returns its previous partitions, whatever it has subscribed to.
func TestStaticMemberDoesNotInheritThePartitionsOfAnotherTopic(t *testing.T) {
	t.Parallel()
	orders, payments := staticTopics(t)
	orders.settings.Consumer.Group.InstanceId = strings.Repeat("p", 249) // the longest that Kafka accepts
	orders.settings.Consumer.Group.Rebalance.Timeout, orders.options.CloseTimeout = time.Second, time.Second
	requireMessageFromEach(t, orders)
	orders.publish(t, event("a", orders.name))
	payments.options = orders.options
	requireMessageFromEach(t, payments)
}

func (s *stockTopic) admin(t *testing.T) *kgo.Client {
	t.Helper()
	client, err := kgo.NewClient(kgo.SeedBrokers(s.reading.Brokers...))
	require.NoError(t, err)
	t.Cleanup(client.Close)
	return client
}

func (s *stockTopic) describeGroup(t *testing.T, admin *kgo.Client) kmsg.DescribeGroupsResponseGroup {
	t.Helper()
	request := kmsg.NewPtrDescribeGroupsRequest()
	request.Groups = []string{s.reading.ConsumerGroup}
	response, err := request.RequestWith(t.Context(), admin)
	require.NoError(t, err)
	return response.Groups[0]
}

// committed returns the group's stored offset of each partition that has one.
func (s *stockTopic) committed(t *testing.T, admin *kgo.Client) map[int32]int64 {
	t.Helper()
	request := kmsg.NewPtrOffsetFetchRequest()
	request.Group = s.reading.ConsumerGroup
	response, err := request.RequestWith(t.Context(), admin)
	require.NoError(t, err)
	offsets := map[int32]int64{}
	for _, topic := range response.Topics {
		for _, partition := range topic.Partitions {
			if topic.Topic == s.name && partition.Offset >= 0 {
				offsets[partition.Partition] = partition.Offset
			}
		}
	}
	return offsets
}

// instanceIDs returns the ids of the group's static members, sorted.
func (s *stockTopic) instanceIDs(t *testing.T) []string {
	t.Helper()
	var ids []string
	for _, member := range s.describeGroup(t, s.admin(t)).Members {
		if member.InstanceID != nil {
			ids = append(ids, *member.InstanceID)
		}
	}
	slices.Sort(ids)
	return ids
}
