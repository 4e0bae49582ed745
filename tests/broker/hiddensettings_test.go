package broker_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// These tests are about Kafka clusters that do not reveal their topics' settings.

func hideSettings(cluster *kfake.Cluster, response *kerr.Error) (reveal func()) {
	return cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeConfigs}, Err: response, Count: -1}).Remove
}

func TestHostedServiceThatHidesItsSettingsTakesDeadLettersOnceTheAdviceIsFollowed(t *testing.T) {
	t.Parallel()
	topics := kfake.SeedTopics(1, "orders", "poison")
	for name, open := range map[string]func(t *testing.T) (_ *kfake.Cluster, url string){
		"it cannot describe topics": func(t *testing.T) (*kfake.Cluster, string) {
			cluster := fakeKafka(t, kfake.NumBrokers(1), topics)
			hideSettings(cluster, kerr.InvalidRequest)
			return cluster, "kafka://" + cluster.ListenAddrs()[0] + "?compression=none"
		},
		"it denies the permission, and limits logins": func(t *testing.T) (*kfake.Cluster, string) {
			cluster := guardedCluster(t, fourLoginsASecond(), topics)
			hideSettings(cluster, kerr.TopicAuthorizationFailed)
			return cluster, asShop + strings.Join(cluster.ListenAddrs(), ",")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, isWatermill bool) {
				cluster, url := open(t)
				publisher, subscriber := openClients(t, server{url: url, watermill: isWatermill}, broker.Config{Group: "stock"})
				_, err := middleware.NewFailureHandling(nil, publisher, subscriber, "poison")
				require.ErrorIs(t, err, ordering.ErrInvalidOption)
				require.ErrorContains(t, err, "pass NewFailureHandling a nil subscriber")

				router, quiet := message.NewDefaultRouter(watermill.NopLogger{}), middleware.Logger(watermill.NopLogger{})
				router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(nil, publisher, nil, "poison", quiet))(t))
				router.AddConsumerHandler("stock", "orders", subscriber, func(*message.Message) error {
					return middleware.Permanent(errors.New("unknown product"))
				})
				require.NoError(t, publisher.Publish("orders", event("a", "1")))
				routers.Run(t, router)
				wait.Until(t, "the dead letter", func() bool { return cluster.PartitionInfos("poison")[0].HighWatermark > 0 })
			})
		})
	}
}

func TestRequeueNeedsAnyOrderWhileTheBrokerHidesWhetherItsTopicIsCompacted(t *testing.T) {
	t.Parallel()
	cluster := fakeKafka(t, kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "poison"))
	url := "kafka://" + cluster.ListenAddrs()[0]
	publisher, _ := openClients(t, server{url: url}, broker.Config{})
	options := broker.PoisonOptions{ProgressGroup: "progress"}
	queue := testdb.Must(broker.NewPoisonQueue(url, broker.Config{Group: "stock"}, "poison", options))(t)
	reveal := hideSettings(cluster, kerr.TopicAuthorizationFailed)

	require.NoError(t, publisher.Publish("poison", failedOrder("a", "1", nil)))
	_, err := queue.Requeue(t.Context(), nil, broker.RepairOptions{AllGroups: true})
	require.ErrorContains(t, err, "will not say whether it is compacted")
	require.ErrorContains(t, err, "set AnyOrder")
	require.Zero(t, cluster.PartitionInfos("orders")[0].HighWatermark)
	require.Equal(t, 1, testdb.Must(queue.Requeue(t.Context(), nil, broker.RepairOptions{AllGroups: true, AnyOrder: true}))(t))

	reveal()
	require.NoError(t, publisher.Publish("poison", failedOrder("a", "2", nil)))
	require.Equal(t, 1, testdb.Must(queue.Requeue(t.Context(), nil, broker.RepairOptions{AllGroups: true}))(t))
}
