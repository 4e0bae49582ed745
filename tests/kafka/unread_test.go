package kafka_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// subscribe returns a subscriber of the site that has subscribed to a topic, and its messages.
func (s *site) subscribe(kind clientKind, topic string) (brokers.Subscriber, <-chan *message.Message) {
	subscriber := brokers.Open(s.newSubscriber(kind), nil)(s)
	messages, err := subscriber.Subscribe(context.WithoutCancel(s.Context()), topic)
	require.NoError(s, err)
	return subscriber, messages
}

func awaitReadiness(t *testing.T, subscriber brokers.Subscriber, matches func(error) bool) {
	t.Helper()
	wait.Until(t, "the readiness to change", func() bool { return matches(subscriber.Ready(t.Context())) })
}

func isNil(err error) bool { return err == nil }

func hasLogged(log *logs.Recorder, text string) bool {
	return slices.ContainsFunc(log.Errors(), func(e logs.Entry) bool { return strings.Contains(fmt.Sprint(e.Msg, e.Err), text) })
}

func TestBacklogIsReadOverASlowLink(t *testing.T) {
	t.Parallel()
	log := logs.NewRecorder()
	s := newSite(t, log)
	backlog := s.fill(siteTopic, 4, 100_000)
	s.network.Throttle(1_000_000) // One fetch of the whole backlog takes over 3 s.
	config := s.config(franz, siteReader)
	config.Options = append(config.Options, kgo.RequestTimeoutOverhead(2*time.Second))
	messages, err := brokers.Open(kafkashard.NewSubscriber(config, log))(t).Subscribe(t.Context(), siteTopic)
	require.NoError(t, err)

	require.ElementsMatch(t, backlog, uuids(take(t, messages, len(backlog))...))
	require.True(t, hasLogged(log, "came too slowly"))
}

// hideFromLeader makes the group's leader, which reads siteTopic, miss a second topic. That has one record.
func hideFromLeader(t *testing.T) (*site, *kfake.FaultHandle) {
	s := newSite(t, logs.ToTest(t))
	require.NoError(t, s.cluster.CreateTopic("payments", 1, nil))
	s.fill("payments", 1, 10)
	s.subscribe(franz, siteTopic)
	awaitShares(t, s.cluster, sitePartitions)
	return s, s.cluster.Fault(kfake.Fault{
		Keys: list(kmsg.Metadata), Topic: "payments", Err: kerr.UnknownTopicOrPartition, Count: -1,
		When: func(request kmsg.Request) bool { return len(request.(*kmsg.MetadataRequest).Topics) == 2 }, // as only the leader asks
	})
}

func isUnassigned(err error) bool {
	return strings.Contains(fmt.Sprint(err), "assigned the topic to nobody")
}

func TestTopicThatTheGroupsLeaderHasMissedIsRead(t *testing.T) {
	t.Parallel()
	s, hidden := hideFromLeader(t)
	subscriber, messages := s.subscribe(franz, "payments")
	awaitShares(t, s.cluster, 0, sitePartitions)
	hidden.Remove()

	take(t, messages, 1)
	awaitReadiness(t, subscriber, isNil)
}

func TestReaderOfAnUnassignedTopicStaysUnreadyAndSeldomRebalances(t *testing.T) {
	t.Parallel()
	s, _ := hideFromLeader(t)
	subscriber, _ := s.subscribe(franz, "payments")
	awaitReadiness(t, subscriber, isUnassigned)

	watched, maxRebalances := 3*time.Second, int32(1)
	if need.Long() {
		watched, maxRebalances = 100*time.Second, 4
	}
	generation := s.cluster.GroupInfo(siteGroup).Epoch
	require.Never(t, func() bool { return subscriber.Ready(context.Background()) == nil }, watched, 100*time.Millisecond)
	require.LessOrEqual(t, s.cluster.GroupInfo(siteGroup).Epoch-generation, maxRebalances)
}

// The instance gets more partitions while the topic's permission is missing. Its handler runs on one that it keeps.
func TestPartitionsWhoseOffsetsWereRefusedAreReadWithoutCancellingHandlers(t *testing.T) {
	t.Parallel()
	s := newSite(t, logs.ToTest(t))
	stays, messages := s.subscribe(franz, siteTopic)
	leaves, _ := s.subscribe(franz, siteTopic)
	awaitShares(t, s.cluster, sitePartitions/2, sitePartitions/2)
	require.NoError(t, leaves.Ready(t.Context()))
	kept := take(t, messages, len(s.fill(siteTopic, 1, 10))/2-1)
	running := receive(t, messages)
	defer running.Ack()

	denied := s.cluster.Fault(kfake.Fault{Keys: list(kmsg.OffsetFetch), Topic: siteTopic, Err: kerr.TopicAuthorizationFailed, Count: -1})
	require.NoError(t, leaves.Close())
	awaitReadiness(t, stays, func(err error) bool { return err != nil && denied.Hits() > 0 })
	denied.Remove()

	moved := take(t, messages, sitePartitions/2)
	require.NotContains(t, uuids(moved...), kept[0].UUID)
	require.NoError(t, running.Context().Err())
	awaitReadiness(t, stays, isNil)
}

func TestOneRefusedOffsetDoesNotStopTheOtherPartitions(t *testing.T) {
	t.Parallel()
	log := logs.NewRecorder()
	s := newSite(t, log)
	s.fill(siteTopic, 1, 10)
	s.cluster.Fault(kfake.Fault{Keys: list(kmsg.OffsetFetch), Topic: siteTopic, Partitions: list[int32](0), Count: -1})
	_, messages := s.subscribe(franz, siteTopic)

	take(t, messages, sitePartitions-1)
	wait.Until(t, "the refusal to be logged", func() bool { return hasLogged(log, kerr.UnknownServerError.Message) })
}

func TestSaramaIsUnreadyWhileItMayNotRead(t *testing.T) {
	t.Parallel()
	s := newSite(t, logs.ToTest(t))
	subscriber, messages := s.subscribe(onSarama, siteTopic)
	take(t, messages, len(s.fill(siteTopic, 1, 10)))

	denied := s.cluster.Fault(kfake.Fault{Keys: list(kmsg.Fetch), Topic: siteTopic, Err: kerr.TopicAuthorizationFailed, Count: -1})
	awaitReadiness(t, subscriber, func(err error) bool { return errors.Is(err, sarama.ErrTopicAuthorizationFailed) })
	denied.Remove()
	take(t, messages, len(s.fill(siteTopic, 1, 10)))
	awaitReadiness(t, subscriber, isNil)
}
