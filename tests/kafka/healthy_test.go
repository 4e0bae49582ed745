package kafka_test

import (
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// countingListener counts the connections that it accepts.
type countingListener struct {
	net.Listener
	accepted *atomic.Int64
}

func (l countingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		l.accepted.Add(1)
	}
	return conn, err
}

// Three instances read two topics of two partitions, so that one member for each topic stands by. They are replaced one
// by one, and are then idle: for longer than a standby's check takes, or for ten minutes in the long form. The test
// logs the numbers of rebalances and connections, for a comparison with another release.
func TestHealthyServiceStaysQuiet(t *testing.T) {
	services.SkipFakeInKafkaRow(t)
	onBothClients(t, func(t *testing.T, config broker.Config) {
		topics := list("orders", "payments")
		var connections, delivered atomic.Int64
		cluster, err := kfake.NewCluster(kfake.NumBrokers(3), kfake.SeedTopics(2, topics...),
			kfake.BrokerConfigs(map[string]string{"min.insync.replicas": "2"}),
			kfake.ListenFn(func(network, address string) (net.Listener, error) {
				listener, err := net.Listen(network, address)
				return countingListener{listener, &connections}, err
			}))
		require.NoError(t, err)
		t.Cleanup(cluster.Close)
		config.Group = siteGroup
		log := logs.NewRecorder()
		var reading sync.WaitGroup
		t.Cleanup(reading.Wait)

		type instance struct {
			*broker.Publisher
			subscriber *broker.Subscriber
			stop       func()
		}
		start := func() instance {
			publisher, subscriber, err := broker.Open("kafka://"+cluster.ListenAddrs()[0], config, log)
			require.NoError(t, err)
			stop := func() { _, _ = subscriber.Close(), publisher.Close() }
			t.Cleanup(stop)
			for _, topic := range topics {
				messages, err := subscriber.Subscribe(context.WithoutCancel(t.Context()), topic)
				require.NoError(t, err)
				reading.Go(func() {
					for msg := range messages {
						delivered.Add(1)
						msg.Ack()
					}
				})
			}
			return instance{publisher, subscriber, stop}
		}
		settle := func(from instance) {
			awaitShares(t, cluster, 0, 0, 1, 1, 1, 1)
			goal := delivered.Load() + int64(len(topics))
			for _, topic := range topics {
				require.NoError(t, from.Publish(topic, event("a", "")))
			}
			wait.Until(t, "the events", func() bool { return delivered.Load() >= goal })
		}
		rebalances := func() int32 { return cluster.GroupInfo(siteGroup).Epoch }

		instances := list(start(), start(), start())
		settle(instances[0])
		for i := range instances {
			instances[i].stop()
			instances[i] = start()
			settle(instances[i])
		}
		t.Logf("after the deploy: %d rebalances, %d connections", rebalances(), connections.Load())

		idle, connected := 8*time.Second, connections.Load()
		if need.Long() {
			idle = 10 * time.Minute
		}
		joins := cluster.Fault(kfake.Fault{Keys: list(kmsg.JoinGroup), TopLevel: true, Observe: true, Count: -1})
		time.Sleep(idle)
		t.Logf("while idle: %d connections", connections.Load()-connected)
		require.Zero(t, joins.Hits(), "the group has rebalanced")
		require.False(t, slices.ContainsFunc(instances, func(in instance) bool { return in.subscriber.Ready(t.Context()) != nil }))
		require.Empty(t, log.Errors())
	})
}
