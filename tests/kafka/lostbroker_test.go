package kafka_test

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// frozenAddress returns an address whose kernel accepts connections that nobody serves.
func frozenAddress(t *testing.T) string {
	return brokers.Open(net.Listen("tcp", "127.0.0.1:0"))(t).Addr().String()
}

// dropPacketsTo makes connecting to an address hang for as long as the client waits.
func dropPacketsTo(lost string) kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		if address == lost {
			<-ctx.Done()
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	})
}

// neverTimeOut turns waiting for a frozen broker into a failure of the test, instead of a delay.
var neverTimeOut = kgo.RequestTimeoutOverhead(10 * time.Minute)

func openBroker(t *testing.T, addresses []string, config broker.Config, log watermill.LoggerAdapter) (*broker.Publisher, *broker.Subscriber) {
	t.Helper()
	pub, sub, err := broker.Open("kafka://"+strings.Join(addresses, ","), config, log)
	return brokers.Open(pub, err)(t), brokers.Open(sub, err)(t)
}

func TestServiceAndRepairRunDespiteSilentAddresses(t *testing.T) {
	t.Parallel()
	for position, name := range []string{"first", "middle", "last"} {
		t.Run("only the "+name+" responds", func(t *testing.T) {
			t.Parallel()
			// A client picks a seed at random, so with many silent ones, any client that does not skip them fails.
			frozen, lost := frozenAddress(t), frozenAddress(t)
			addresses := slices.Insert(slices.Repeat([]string{frozen, lost}, 4), 4*position, fake(t).ListenAddrs()...)
			config := broker.Config{
				Group: "stock", Shards: 1, Key: ordering.FromMetadata("entity"), Topics: map[string][]string{"orders": {"stock"}},
				Kafka: func(c *kafkashard.Config) { c.Options = append(c.Options, neverTimeOut, dropPacketsTo(lost)) },
			}
			pub, sub := openBroker(t, addresses, config, nil)
			require.NoError(t, sub.InitializePoisonTopic("poison"))
			messages := testdb.Must(sub.Subscribe(t.Context(), "orders"))(t)
			require.NoError(t, pub.Publish("orders", event("a", "1")))
			require.Equal(t, []string{"1"}, payloads(take(t, messages, 1)))
			require.NoError(t, sub.Ready(t.Context()))

			letter := event("a", "2")
			letter.Metadata[envelope.PoisonedReason], letter.Metadata[envelope.PoisonedTopic] = "broken", "orders"
			require.NoError(t, pub.Publish("poison", letter))
			url := "kafka://" + strings.Join(addresses, ",")
			queue := testdb.Must(broker.NewPoisonQueue(url, config, "poison", broker.PoisonOptions{}))(t)
			require.Equal(t, 1, testdb.Must(queue.Requeue(t.Context(), nil, broker.RepairOptions{AllGroups: true}))(t))
			require.Equal(t, []string{"2"}, payloads(take(t, messages, 1)))
		})
	}
}

func TestAddressThatWasSilentAtTheStartLeadsBackToTheCluster(t *testing.T) {
	t.Parallel()
	upstream := fake(t).ListenAddrs()[0]
	first, second := proxy.NewKafka(t, upstream), proxy.NewKafka(t, upstream) // Each lists only itself as a broker.
	first.Silence()
	config := configFor([]string{first.Address, second.Address})
	pub, messages := publisher(t, config), subscribe(t, config, "orders")
	require.NoError(t, pub.Publish("orders", event("a", "1")))
	receive(t, messages).Ack()

	first.Release()
	second.Refuse(true)
	require.Eventually(t, func() bool { return pub.Publish("orders", event("a", "2")) == nil }, 2*patience, quiet)
	for payload := ""; payload != "2"; { // The first event is redelivered if its offset was not committed.
		payload = payloads(take(t, messages, 1))[0]
	}
	require.Positive(t, first.Bytes.Load(), "no client has used the address that was silent")
}

func TestSilentAddressDoesNotHideARejectedLogin(t *testing.T) {
	t.Parallel()
	cluster := fake(t, kfake.EnableSASL(), kfake.Superuser("PLAIN", "user", "secret"))
	cluster.ControlKey(kmsg.SASLAuthenticate.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		return &kmsg.SASLAuthenticateResponse{Version: request.GetVersion(), ErrorCode: kerr.SaslAuthenticationFailed.Code}, nil, true
	})
	config := configFor([]string{frozenAddress(t), cluster.ListenAddrs()[0], frozenAddress(t)})
	config.Options = append(config.Options, kgo.SASL(plain.Auth{User: "user", Pass: "wrong"}.AsMechanism()))
	_, err := kafkashard.NewPublisher(config, nil)
	require.ErrorIs(t, err, kerr.SaslAuthenticationFailed)
}

func TestSubscriberIsReadyWhileAnyBrokerResponds(t *testing.T) {
	t.Parallel()
	var silent []*atomic.Bool
	cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(3), kfake.ListenFn(func(network, address string) (net.Listener, error) {
		listener, err := net.Listen(network, address)
		silent = append(silent, new(atomic.Bool))
		return silentListener{listener, silent[len(silent)-1]}, err
	})))(t)
	t.Cleanup(cluster.Close)
	config := configFor(cluster.ListenAddrs())
	config.Options = append(config.Options, neverTimeOut)
	sub := subscriber(t, config)
	testdb.Must(sub.Subscribe(t.Context(), "orders"))(t)
	require.Eventually(t, func() bool { return sub.Ready(t.Context()) == nil }, patience, 20*time.Millisecond)
	for _, isSilent := range silent {
		require.NoError(t, sub.Ready(t.Context()))
		isSilent.Store(true)
	}
	ctx, cancel := context.WithTimeout(t.Context(), quiet)
	defer cancel()
	require.ErrorContains(t, sub.Ready(ctx), "no broker of")
}

func TestOneReplicaIsReportedOnlyOnSeveralBrokers(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		brokers        int
		orders, poison int16 // replicas
		want           []string
	}{
		{brokers: 3, orders: 3, poison: 1, want: []string{`poison topic "poison"`}},
		{brokers: 2, orders: 1, poison: 2, want: []string{`Kafka topic "orders"`}},
		{brokers: 1, orders: 1, poison: 1},
	} {
		for _, client := range []string{"franz-go", "sarama"} {
			t.Run(fmt.Sprintf("%s on %d", client, c.brokers), func(t *testing.T) {
				t.Parallel()
				cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(c.brokers)))(t)
				t.Cleanup(cluster.Close)
				admin := clusterAdmin(t, configFor(cluster.ListenAddrs()))
				for topic, replicas := range map[string]int16{"orders": c.orders, "poison": c.poison} {
					require.NoError(t, admin.CreateTopic(topic, &sarama.TopicDetail{
						NumPartitions: 2, ReplicationFactor: replicas, ConfigEntries: map[string]*string{"retention.ms": new("-1")},
					}, false))
				}
				log := logs.NewRecorder()
				_, sub := openBroker(t, cluster.ListenAddrs(), broker.Config{Group: "stock", WatermillClients: client == "sarama"}, log)
				for range 2 {
					require.NoError(t, sub.InitializePoisonTopic("poison"))
				}
				testdb.Must(sub.Subscribe(t.Context(), "orders"))(t)
				reported := func() (topics []string) {
					for _, entry := range log.Errors() {
						if topic, _, found := strings.Cut(fmt.Sprint(entry.Err), ": it has partitions with one replica"); found {
							topics = append(topics, topic)
						}
					}
					return topics
				}
				hasStarted := func() bool { return sub.Ready(t.Context()) == nil && len(reported()) >= len(c.want) }
				require.Eventually(t, hasStarted, patience, 20*time.Millisecond)
				time.Sleep(quiet)
				require.Equal(t, c.want, reported())
			})
		}
	}
}

func TestSoleInstanceWithoutBrokersBlamesNoOtherInstance(t *testing.T) {
	t.Parallel()
	cluster, log := fake(t), &lines{}
	config := configFor(cluster.ListenAddrs())
	config.Options = append(config.Options, kgo.RequestRetries(1)) // so that the session is lost at once
	sub := brokers.Open(kafkashard.NewSubscriber(config, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil)))))(t)
	require.NoError(t, publisher(t, config).Publish("joined", event("a", "1")))
	receive(t, testdb.Must(sub.Subscribe(t.Context(), "joined"))(t)).Ack()

	// A second subscription loses the brokers before it has joined.
	joining := make(chan struct{})
	announce := sync.OnceFunc(func() { close(joining) })
	cluster.ControlKey(kmsg.JoinGroup.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		announce()
		return nil, nil, true
	})
	testdb.Must(sub.Subscribe(t.Context(), "joining"))(t)
	wait.Receive(t, "the second subscription's request to join", joining)
	cluster.Close()

	require.Eventually(t, func() bool { return log.count("topic=joined") > 0 }, patience, 50*time.Millisecond)
	const pastTheIdleLine = 12 * time.Second
	time.Sleep(pastTheIdleLine)
	require.Zero(t, log.count("stands by"))
	require.Zero(t, log.count("waits for partitions"))
}
