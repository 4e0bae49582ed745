package broker_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestForGroupPassesTheSubscribersContract(t *testing.T) {
	t.Parallel()
	names := []services.Name{services.AMQP4, services.Kafka}
	if need.Long() {
		names = append(names, services.AMQP)
	}
	for _, name := range names {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				runContract(t, server{url: brokerURL(t, name), watermill: watermill})
			})
		})
	}
}

func runContract(t *testing.T, s server) {
	const shards = 2
	brokers.Contract(t, func(t testing.TB) message.Publisher {
		publisher, _ := openClients(t, s, broker.Config{Shards: shards})
		return publisher
	}, func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy) {
		if strings.HasPrefix(s.url, "amqp") {
			t.Cleanup(func() { rabbitmq.Drop(t, s.url, topic, shards, group) })
		} else {
			group = topic + "." + group
		}
		proxied, network := throughProxy(t, s)
		_, service := openClients(t, proxied, broker.Config{
			Group: "service", Shards: shards, MessageType: func(*message.Message) string { return "Sold" },
		})
		return testdb.Must(service.ForGroup(group, "Sold"))(t), network
	})
}

func TestForGroupKeepsTheStaticMemberIDInEachGroup(t *testing.T) {
	t.Parallel()
	s := server{url: kafkaURL(t), watermill: true}
	publisher, service := openClients(t, s, broker.Config{Group: "service", Shards: 1, WatermillKafka: func(c *sarama.Config) {
		c.Consumer.Group.InstanceId, c.Version = "one", sarama.V3_0_0_0
	}})
	settings := sarama.NewConfig()
	settings.Version = sarama.V3_0_0_0
	admin := testdb.Must(sarama.NewClusterAdmin(strings.Split(services.Value(t, services.Kafka), ","), settings))(t)
	defer func() { require.NoError(t, admin.Close()) }()
	for range 2 {
		topic, group := newTopic(t, s.url, topicOptions{shards: 1, nameLength: 40})
		messages := testdb.Must(testdb.Must(service.ForGroup(group))(t).Subscribe(t.Context(), topic))(t)
		require.NoError(t, publisher.Publish(topic, event("a", "1")))
		receiveAndAck(t, messages)
		members := testdb.Must(admin.DescribeConsumerGroups([]string{group}))(t)[0].Members
		require.Len(t, members, 1)
		for _, member := range members {
			require.Equal(t, new("one"), member.GroupInstanceId)
		}
	}
}

func TestTwoOpensInOneGroupAreRefusedOnlyWhileBothRead(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: 2, nameLength: 40})
		store, log := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.PGX)))(t), logs.NewRecorder()
		isRefused := func() bool { return strings.Contains(fmt.Sprint(log.Errors()), "also reads") }
		// runs starts a handler, and publishes until that is called or refused.
		runs := func(handler string) (isCalled bool, stop func()) {
			// A handler without keys would wait anyway, because it seems to have been renamed.
			testdb.Exec(t, store.DB(), "UPDATE processed_messages SET consumer_name = $1", handler)
			publisher, subscriber := openClients(t, s, broker.Config{Group: group, Shards: 2, CloseTimeout: time.Second})
			router, called := message.NewDefaultRouter(nil), new(atomic.Bool)
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Logger(log)))(t))
			router.AddConsumerHandler(handler, topic, subscriber, func(*message.Message) error { called.Store(true); return nil })
			stop = routers.Run(t, router)
			for i := 0; !called.Load() && !isRefused(); i++ {
				require.Less(t, i, 600, "%s gets no shard: %v", handler, log.Errors())
				require.NoError(t, publisher.Publish(topic, event(fmt.Sprint(i), fmt.Sprint(handler, i))))
				time.Sleep(100 * time.Millisecond)
			}
			return called.Load(), stop
		}
		_, stop := runs("retired")
		stop()
		isCalled, _ := runs("stock")
		require.True(t, isCalled)
		require.False(t, isRefused())
		isCalled, _ = runs("bonus")
		require.False(t, isCalled)
		require.True(t, isRefused())
	})
}
