package pubsubs_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	wmnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

const (
	jetStreamDefaultPending = 1000
	durableName             = "service"
)

// startNATS runs an embedded server until the end of the test and returns its URL.
func startNATS(t *testing.T) string {
	t.Helper()
	embedded := testdb.Must(server.NewServer(&server.Options{
		Host: "127.0.0.1", Port: server.RANDOM_PORT, JetStream: true, StoreDir: t.TempDir(), NoSigs: true,
	}))(t)
	embedded.Start()
	t.Cleanup(func() {
		embedded.Shutdown()
		embedded.WaitForShutdown()
	})
	require.True(t, embedded.ReadyForConnections(time.Minute))
	return embedded.ClientURL()
}

// jetStream creates its consumers in advance. The client deletes those that it created when it unsubscribes, and
// the replay that follows would hide a message lost at shutdown.
func jetStream(maxAckPending int, deadline time.Duration) contract.Opener {
	return func(t *testing.T, topics ...string) contract.PubSub {
		url := startNATS(t)
		createConsumers(t, url, topics, func(string) *nats.ConsumerConfig {
			return &nats.ConsumerConfig{
				Durable: durableName, DeliverGroup: durableName, DeliverSubject: nats.NewInbox(),
				AckPolicy: nats.AckExplicitPolicy, AckWait: deadline, MaxAckPending: maxAckPending,
			}
		})
		return natsClients(url, deadline, nats.ManualAck())
	}
}

// jetStreamPull uses the newer package jetstream.
func jetStreamPull(deadline time.Duration) contract.Opener {
	return func(t *testing.T, topics ...string) contract.PubSub {
		url := startNATS(t)
		createConsumers(t, url, topics, func(topic string) *nats.ConsumerConfig {
			return &nats.ConsumerConfig{
				Durable: "watermill__" + topic, AckPolicy: nats.AckExplicitPolicy, AckWait: deadline,
			}
		})
		return contract.PubSub{
			Publisher: func() (message.Publisher, error) {
				return jetstream.NewPublisher(jetstream.PublisherConfig{URL: url, Logger: watermill.NopLogger{}})
			},
			Subscriber: func() (message.Subscriber, error) {
				return jetstream.NewSubscriber(jetstream.SubscriberConfig{
					URL: url, Logger: watermill.NopLogger{}, AckWaitTimeout: deadline,
					ResourceInitializer: jetstream.ExistingConsumer(nil, ""),
				})
			},
		}
	}
}

func createConsumers(t *testing.T, url string, topics []string, config func(topic string) *nats.ConsumerConfig) {
	t.Helper()
	conn := testdb.Must(nats.Connect(url))(t)
	defer conn.Close()
	admin := testdb.Must(conn.JetStream())(t)
	for _, topic := range topics {
		testdb.Must(admin.AddStream(&nats.StreamConfig{Name: topic}))(t)
		testdb.Must(admin.AddConsumer(topic, config(topic)))(t)
	}
}

// jetStreamAutoAck has the options of Watermill's example, under which the client acks every message that the
// subscriber abandons.
func jetStreamAutoAck(t *testing.T, _ ...string) contract.PubSub {
	return natsClients(startNATS(t), ackDeadline, nats.DeliverAll(), nats.AckExplicit())
}

func natsClients(url string, deadline time.Duration, options ...nats.SubOpt) contract.PubSub {
	config := wmnats.JetStreamConfig{AutoProvision: true, DurablePrefix: durableName, SubscribeOptions: options}
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) {
			return wmnats.NewPublisher(wmnats.PublisherConfig{URL: url, JetStream: config}, nil)
		},
		Subscriber: func() (message.Subscriber, error) {
			return wmnats.NewSubscriber(wmnats.SubscriberConfig{
				URL: url, JetStream: config, QueueGroupPrefix: durableName, AckWaitTimeout: deadline,
			}, nil)
		},
	}
}

func TestJetStreamShutsDownWithABacklog(t *testing.T) {
	t.Parallel()
	s := contract.Start(t, contract.Row{Open: jetStreamPull(ackDeadline), Deadline: contract.AckDeadline})
	s.Stop()
	numbers := make([]int, 50)
	for i := range numbers {
		numbers[i] = i + 1
	}
	s.Publish(t, "order", numbers...)

	var inFlight atomic.Bool
	router, shared := s.Router(t, s.Plugin()), testdb.Must(s.Clients.Subscriber())(t)
	router.AddConsumerHandler("idle", s.Out, shared, s.Handle)
	router.AddConsumerHandler(contract.HandlerName, s.In, shared, func(msg *message.Message) error {
		inFlight.Store(true)
		time.Sleep(contract.AckDeadline / 5)
		return s.Handle(msg)
	})
	stop := routers.Run(t, router)
	app.Await(t, "the handler", inFlight.Load)
	stop()

	s.Start(t)
	s.WantEffects(t, "order", numbers...)
}
