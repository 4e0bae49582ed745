package kafka_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// onEachProtocol runs test with each way in which a publisher identifies its topic to the brokers.
func onEachProtocol(t *testing.T, test func(*testing.T, kgo.Opt)) {
	t.Parallel()
	for name, versions := range map[string]*kversion.Versions{
		"by id": kversion.Stable(), "by name": kversion.V3_9_0(), "without topic ids": kversion.V2_7_0(),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, kgo.MaxVersions(versions))
		})
	}
}

// outage is a dialer to which one broker can be down.
type outage struct {
	address string

	mu     sync.Mutex // guards what follows
	open   int        // connections to that broker
	isDown bool
}

func (o *outage) dial(_ context.Context, network, address string) (net.Conn, error) {
	if address != o.address {
		return net.Dial(network, address)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.isDown {
		return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
	}
	conn, err := net.Dial(network, address)
	if err == nil {
		o.open++
	}
	return conn, err
}

func (o *outage) OnBrokerDisconnect(broker kgo.BrokerMetadata, _ net.Conn) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if net.JoinHostPort(broker.Host, fmt.Sprint(broker.Port)) == o.address {
		o.open--
	}
}

// beginIfIdle takes the broker down if the client has no connection to it, so that no batch can be written.
func (o *outage) beginIfIdle() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.isDown = o.open == 0
	return o.isDown
}

func (o *outage) end() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.isDown = false
}

// The partition's leader is down, and the other broker has just started and does not know the topic yet. A publisher
// that then numbers its batches from 0 again has them confirmed as duplicates.
func TestConfirmedRecordIsStoredAfterABrokerHasLackedTheTopic(t *testing.T) {
	onEachProtocol(t, func(t *testing.T, protocol kgo.Opt) {
		cluster, err := kfake.NewCluster(kfake.NumBrokers(2), kfake.SeedTopics(1, "orders"))
		require.NoError(t, err)
		t.Cleanup(cluster.Close)
		require.NoError(t, cluster.MoveTopicPartition("orders", 0, 1))
		leader := &outage{address: cluster.ListenAddrs()[1]}
		config := configFor(cluster.ListenAddrs()[:1])
		config.Shards = 1
		config.Options = []kgo.Opt{protocol, kgo.Dialer(leader.dial), kgo.WithHooks(leader),
			kgo.ConnIdleTimeout(500 * time.Millisecond), kgo.UnknownTopicRetries(1)}
		pub := publisher(t, config)
		require.NoError(t, pub.Publish("orders", event("a", "placed")))

		wait.Until(t, "the client to close its idle connections", leader.beginIfIdle)
		lacking := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: "orders", Err: kerr.UnknownTopicOrPartition, Count: -1})
		require.ErrorIs(t, pub.Publish("orders", event("a", "in the outage")), kerr.UnknownTopicOrPartition)
		lacking.Remove()
		leader.end()

		require.NoError(t, pub.Publish("orders", event("a", "paid")))
		require.EqualValues(t, 2, cluster.PartitionInfo("orders", 0).HighWatermark, "a confirmed record is lost")
	})
}

// A batch that fails starts a new epoch, under which the numbers may restart. But it does not if that epoch has begun
// since the batch was first sent, and another partition may have stored records under it by then.
func TestConfirmedRecordIsStoredAfterABrokerHasRefusedTheTopicsID(t *testing.T) {
	t.Parallel()
	s := newSite(t, nil)
	config := s.config(franz, siteWriter)
	config.PublishTimeout, config.Options = wait.Limit(), list[kgo.Opt](kgo.UnknownTopicRetries(0))
	pub := publisher(t, config)
	lagging, healthy := int32(ordering.Shard("a", sitePartitions)), int32(ordering.Shard("c", sitePartitions))
	require.NotEqual(t, lagging, healthy)
	refuse := func(partition int32, err *kerr.Error, count int) *kfake.FaultHandle {
		return s.cluster.Fault(kfake.Fault{Keys: list(kmsg.Produce), Topic: siteTopic, Partitions: list(partition), Err: err, Count: count})
	}

	retried, result := refuse(lagging, kerr.NotEnoughReplicas, -1), make(chan error, 1)
	go func() { result <- pub.Publish(siteTopic, event("a", "")) }()
	wait.Until(t, "the batch to be sent", func() bool { return retried.Hits() > 0 })
	refuse(healthy, kerr.InvalidRecord, 1)
	require.ErrorIs(t, pub.Publish(siteTopic, event("c", "starts an epoch")), kerr.InvalidRecord)
	placed, paid := event("c", ""), event("c", "")
	require.NoError(t, pub.Publish(siteTopic, placed))
	refuse(lagging, kerr.UnknownTopicID, -1)
	retried.Remove()
	require.ErrorIs(t, wait.Receive(t, "Publish to return", result), kerr.UnknownTopicID)

	require.NoError(t, pub.Publish(siteTopic, paid))
	require.Equal(t, uuids(placed, paid), s.stored())
}

// The publisher's own lookups all find the same id. Only its client has seen another, and then refuses the topic.
func TestPublishingResumesAfterABrokerHasShownTheIDOfADeletedTopic(t *testing.T) {
	t.Parallel()
	s := newSite(t, nil)
	lookup := kmsg.MetadataRequest{Topics: list(kmsg.MetadataRequestTopic{Topic: new(siteTopic)})}
	outdated, err := lookup.RequestWith(t.Context(), s.admin)
	require.NoError(t, err)
	require.NoError(t, s.cluster.DeleteTopic(siteTopic))
	require.NoError(t, s.cluster.CreateTopic(siteTopic, sitePartitions, nil))
	pub := publisher(t, s.config(franz, siteWriter))
	require.NoError(t, pub.Publish(siteTopic, event("a", "")))

	s.cluster.ControlKey(kmsg.Metadata.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		return outdated, nil, len(request.(*kmsg.MetadataRequest).Topics) > 0
	})
	wait.Until(t, "the client to refuse the topic", func() bool {
		return errors.Is(pub.Publish(siteTopic, event("a", "")), kerr.UnknownTopicID)
	})
	wait.Until(t, "publishing to resume", func() bool { return pub.Publish(siteTopic, event("a", "")) == nil })
}

func TestPublisherWritesToATopicThatWasCreatedAgain(t *testing.T) {
	onEachProtocol(t, func(t *testing.T, protocol kgo.Opt) {
		const callers = 16
		for _, partitions := range []int32{8, 3} {
			cluster := fake(t, kfake.SeedTopics(8, "orders"))
			config := configFor(cluster.ListenAddrs())
			config.Shards, config.Options = 0, []kgo.Opt{protocol, kgo.UnknownTopicRetries(1)}
			pub := brokers.Open(kafkashard.NewPublisher(config, nil))(t)
			publishAtOnce := func() {
				var calls sync.WaitGroup
				for i := range callers {
					calls.Go(func() { assert.NoError(t, pub.Publish("orders", event(strconv.Itoa(i), ""))) })
				}
				calls.Wait()
			}
			publishAtOnce()
			require.NoError(t, cluster.DeleteTopic("orders"))
			require.Error(t, pub.Publish("orders", event("a", "")))
			require.NoError(t, cluster.CreateTopic("orders", partitions, nil))

			publishAtOnce()
			var stored int64
			for _, partition := range cluster.PartitionInfos("orders") {
				stored += partition.HighWatermark
			}
			require.EqualValues(t, callers, stored)
		}
	})
}
