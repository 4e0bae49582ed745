package broker_test

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// subscriptionObserver takes the place of package telemetry.
type subscriptionObserver struct{ watched chan *prefetch.Subscriptions }

func (o subscriptionObserver) WatchSubscriptions(s *prefetch.Subscriptions) { o.watched <- s }

func (subscriptionObserver) Try(ctx context.Context, _ *message.Message) (context.Context, func(string, error)) {
	return ctx, func(string, error) {}
}
func (subscriptionObserver) Handler(h message.HandlerFunc) message.HandlerFunc { return h }
func (subscriptionObserver) Send(_, _ string, _ *message.Message) func(error)  { return func(error) {} }

// startRouter adds an instance with the plugin or with NewFailureHandling. It has two observers, which must both learn of
// its subscriptions before any message.
func (s *site) startRouter(isPlugin bool) *instance {
	store := testdb.Must(deduplicator.Open(s.Context(), testdb.Create(s.T, testdb.PGX).Open(s.T)))(s)
	publisher, subscriber := openWithLogger(s, s.server, s.config, s.log)
	observer := subscriptionObserver{watched: make(chan *prefetch.Subscriptions, 2)}
	observe := middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return observer, nil })
	router := message.NewDefaultRouter(watermill.NopLogger{})
	if isPlugin {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), observe, observe))
	} else {
		router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(store, publisher, subscriber, s.topic+".poison", observe, observe))(s))
	}
	router.AddConsumerHandler("stock", s.topic, subscriber, func(msg *message.Message) error {
		s.mu.Lock()
		s.received = append(s.received, msg.UUID)
		s.mu.Unlock()
		s.handle(msg)
		return nil
	})
	routers.Run(s.T, router)
	require.Len(s, observer.watched, 2)
	return &instance{subscriber: subscriber, watched: <-observer.watched}
}

func (s *site) awaitConsumer(ch *amqp.Channel, queue string) {
	s.Helper()
	s.await("a consumer of "+queue, func() bool {
		return testdb.Must(ch.QueueDeclarePassive(queue, true, false, false, false, nil))(s).Consumers > 0
	})
}

func TestQueueOrTopicThatIsDeletedUnderABacklogIsReported(t *testing.T) {
	t.Parallel()
	for number := range subscribers {
		// Each broker and each kind of client gets both set-ups.
		isPlugin := number == ownAMQP || number == watermillKafka
		t.Run(fmt.Sprint(number, ",plugin=", isPlugin), func(t *testing.T) {
			t.Parallel()
			onOneSubscriber(t, number, func(t *testing.T, server server) {
				s := newSite(t, server).declare()
				s.blockHandlers()
				in := s.startRouter(isPlugin)
				s.awaitShards(2, in)
				s.publish(20)
				s.awaitReceived(1)
				s.requireNoStallOrLossReported(in)

				cause := fmt.Sprintf("the queue %q has been deleted", s.queue(0))
				if hosts, isKafka := strings.CutPrefix(server.url, "kafka://"); isKafka {
					cause = "it was deleted and created again"
					deleteKafkaTopics(t, hosts, s.topic)
					initializer, _ := in.subscriber.(message.SubscribeInitializer)
					s.await("the new topic", func() bool { return initializer.SubscribeInitialize(s.topic) == nil && in.hasLoss() })
				} else {
					testdb.Must(s.channel().QueueDelete(s.queue(0), false, false, false))(t)
				}
				s.await("the loss", in.hasLoss)
				// The subscriber may first have found the topic missing.
				s.await("the cause in the log", func() bool {
					return strings.Contains(strings.Join(s.log.linesWith(logsLoss), "\n"), cause)
				})
				require.Equal(t, s.config.Group, in.problems().Group)
			})
		})
	}
}

// Every other time, a starting producer restores the queue before the subscriber can find it missing. That is left out on
// RabbitMQ 3, which can hide such a deletion from the consumer when it is busy: docs/operations/metrics.md lists that limit.
func TestEveryDeletionOfAQueueIsReported(t *testing.T) {
	t.Parallel()
	deletions := 2
	if need.Long() {
		deletions = 50
	}
	onRabbitMQ(t, func(s *site) {
		in := s.declare().start()
		_, other := openClients(s, s.server, s.config)
		s.traffic(20 * time.Millisecond)
		ch := s.channel()
		mayHideDeletion := s.service == services.AMQP
		for deletion := range deletions {
			queue := s.queue(deletion % 2)
			s.await("the repair", func() bool { return other.SubscribeInitialize(s.topic) == nil && in.isReady() })
			s.awaitConsumer(ch, queue)
			before := len(s.log.linesWith(queue + `" has been deleted`))
			testdb.Must(ch.QueueDelete(queue, false, false, false))(s)
			if !mayHideDeletion && (deletion%4 == 0 || deletion%4 == 3) {
				_ = other.SubscribeInitialize(s.topic) // The broker may still be deleting it.
			}
			s.await(fmt.Sprint("deletion ", deletion+1), func() bool { return len(s.log.linesWith(queue+`" has been deleted`)) > before })
		}
		s.await("the loss", in.hasLoss)
		s.Logf("%d deletions, %d log lines", deletions, len(s.log.linesWith(logsLoss)))
	})
}

func TestDeletedQueueOfUnroutedMessagesIsReported(t *testing.T) {
	t.Parallel()
	s := newSite(t, server{url: services.Value(t, services.AMQP4)})
	in, ch, queue := s.start(), s.channel(), s.topic+"."+s.config.Group+".unrouted"
	s.awaitConsumer(ch, queue)
	testdb.Must(ch.QueueDelete(queue, false, false, false))(t)
	s.await("the loss", in.hasLoss)
	require.Contains(t, s.log.linesWith(logsLoss)[0], queue)
}

// For the service, this is a broker that comes back without its disk. No consumer is cancelled.
func TestRabbitMQThatComesBackEmptyIsReported(t *testing.T) {
	t.Parallel()
	onRabbitMQ(t, func(s *site) {
		network := s.behindProxy()
		in := s.start()
		s.awaitShards(2, in)
		network.Refuse(true)
		s.await("the lost connection", in.isUnready)
		network.Refuse(false)
		s.awaitShards(2, in)
		s.requireNoStallOrLossReported(in)

		network.Refuse(true)
		s.await("the lost connection", func() bool { return in.isUnready() && in.problems().OwnShards == 0 })
		require.NotEmpty(s, s.log.linesWith("Connection lost"))
		s.manage(http.MethodDelete, "vhosts/"+s.topic, noBody)
		s.manage(http.MethodPut, "vhosts/"+s.topic, noBody)
		network.Refuse(false)
		s.awaitShards(2, in)
		require.True(s, in.hasLoss())
		require.Len(s, s.log.linesWith(logsLoss), 1)
	})
}

// startOnOneQueue adds an instance on watermill-amqp's config for a queue that has the topic's name.
func (s *site) startOnOneQueue(change func(*stock.Config)) *instance {
	config := stock.NewDurableQueueConfig(s.serviceURL)
	config.Consume.Qos.PrefetchCount = 10
	change(&config)
	return s.read(brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, s.log))(s))
}

// noTopology is for a service whose queues somebody else creates.
type noTopology struct{}

func (noTopology) BuildTopology(*amqp.Channel, string, string, stock.Config, watermill.LoggerAdapter) error {
	return nil
}
func (noTopology) ExchangeDeclare(*amqp.Channel, string, stock.Config) error { return nil }

func TestSingleQueueIsReportedAsDeletedOnlyIfItHasExisted(t *testing.T) {
	t.Parallel()
	s := newSite(t, server{url: services.Value(t, services.AMQP4)})
	in, ch := s.startOnOneQueue(func(c *stock.Config) { c.TopologyBuilder = noTopology{} }), s.channel()
	s.await("the refused consumer", func() bool { return len(s.log.linesWith("Shard interrupted")) > 0 })
	testdb.Must(ch.QueueDeclare(s.topic, true, false, false, false, nil))(t)
	s.await("the instance", in.isReady)
	s.requireNoStallOrLossReported(in)

	testdb.Must(ch.QueueDelete(s.topic, false, false, false))(t)
	s.await("the loss", in.hasLoss)
	require.Equal(t, s.topic, in.problems().Group)
}

func TestQuietWhenAnAutoDeletedQueueEndsWithItsConnection(t *testing.T) {
	t.Parallel()
	s := newSite(t, server{url: services.Value(t, services.AMQP4)})
	network := s.behindProxy()
	in := s.startOnOneQueue(func(c *stock.Config) { c.Queue.AutoDelete = true })
	s.await("the instance", in.isReady)
	network.Refuse(true)
	s.await("the lost connection", in.isUnready)
	s.await("the deletion", func() bool {
		_, err := s.channel().QueueDeclarePassive(s.topic, true, true, false, false, nil)
		return err != nil
	})
	network.Refuse(false)
	s.await("the instance", in.isReady)
	s.requireNoStallOrLossReported(in)
}

// The subscriber may not create the topic again, so it never sees a new id.
func TestKafkaTopicThatStaysDeletedIsReported(t *testing.T) {
	t.Parallel()
	onBothKafkaClients(t, func(s fakeSite) {
		in := s.start()
		s.awaitShards(2, in)
		s.cluster.ControlKey(kmsg.CreateTopics.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			s.cluster.KeepControl()
			refusal := kmsg.CreateTopicsResponseTopic{Topic: s.topic, ErrorCode: kerr.TopicAuthorizationFailed.Code}
			return &kmsg.CreateTopicsResponse{Version: request.GetVersion(), Topics: []kmsg.CreateTopicsResponseTopic{refusal}}, nil, true
		})
		request := kmsg.DeleteTopicsRequest{Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: &s.topic}}}
		testdb.Must(request.RequestWith(s.Context(), s.kafka(kgo.Dialer(s.DialContext))))(s)
		s.await("the loss", in.hasLoss)
		time.Sleep(time.Minute)
		require.Len(s, s.log.linesWith(logsLoss), 1)
		require.Contains(s, s.log.linesWith(logsLoss)[0], "it has been deleted")
	})
}

func (s *site) deleteRecords() {
	request := kmsg.NewPtrDeleteRecordsRequest()
	request.Topics = []kmsg.DeleteRecordsRequestTopic{{Topic: s.topic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{
		{Partition: 0, Offset: -1}, {Partition: 1, Offset: -1},
	}}}
	for _, p := range testdb.Must(request.RequestWith(s.Context(), s.kafka()))(s).Topics[0].Partitions {
		require.Zero(s, p.ErrorCode)
	}
}

func TestExpiredRecordsOfAQuietTopicAreReportedOnlyIfTheyWereUnread(t *testing.T) {
	t.Parallel()
	onKafka(t, func(s *site) {
		first := s.declare().start()
		s.publish(20)
		s.awaitReceived(20)
		require.NoError(s, first.subscriber.Close())
		s.deleteRecords()

		second := s.start()
		s.publish(20)
		s.awaitReceived(40)
		s.requireNoStallOrLossReported(second)
		require.NoError(s, second.subscriber.Close())

		s.publish(20)
		s.deleteRecords()
		s.await("the loss", s.start().hasLoss)
		s.await("its log line", func() bool { return len(s.log.linesWith(logsLoss)) > 0 })
		require.Contains(s, s.log.linesWith(logsLoss)[0], "were deleted before the group read them")
	})
}
