package amqp_test

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
)

// These tests are about what the middlewares must know of watermill-amqp's own clients and of RabbitMQ's queues.

func (s *service) unchangedClients(config stock.Config) (*stock.Publisher, *stock.Subscriber) {
	publisher := testdb.Must(stock.NewPublisher(config, watermill.NopLogger{}))(s)
	subscriber := testdb.Must(stock.NewSubscriber(config, watermill.NopLogger{}))(s)
	s.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
	return publisher, subscriber
}

func TestWatermillsPublisherStoresADeadLetterAfterItsQueueWasDeleted(t *testing.T) {
	onService(t, func(s *service) {
		poison := connect(s.T, s.url)
		config := poison.watermillConfig(nil)
		publisher, subscriber := s.unchangedClients(config)
		_, err := middleware.NewFailureHandling(s.store, publisher, nil, poison.topic)
		require.ErrorContains(s, err, "SubscribeInitialize")
		config.Publish.ConfirmDelivery = false
		unconfirmed, _ := s.unchangedClients(config)
		_, err = middleware.NewFailureHandling(s.store, struct{ *stock.Publisher }{unconfirmed}, subscriber, poison.topic)
		require.ErrorContains(s, err, "ConfirmDelivery")
		testdb.Must(middleware.NewFailureHandling(s.store, poison.watermillPublisher(config), nil, poison.topic))(s)

		handling := testdb.Must(middleware.NewFailureHandling(s.store, publisher, subscriber, poison.topic, middleware.Logger(s.log)))(s)
		channel := testdb.Must(publisher.Connection().Channel())(s)
		testdb.Must(channel.QueueDelete(config.Queue.GenerateName(poison.topic), false, false, false))(s)
		fails := func(*message.Message) ([]*message.Message, error) { return nil, middleware.Permanent(errBroken) }
		testdb.Must(handling(fails)(newMessage("a", "dead")))(s)
		poison.ackPayloads(poison.subscribe(poison.watermillSubscriber(config)), "dead")
	})
}

// The broker decides which of these set-ups lose the dead letter.
func TestWatermillsPublisherIsRefusedExactlyIfItMissesThePoisonQueue(t *testing.T) {
	onService(t, func(s *service) {
		constant := func(name string) func(string) string { return func(string) string { return name } }
		for i, test := range []struct{ kind, bindingKey, exchange, routingKey string }{
			{"fanout", "a", "own", "b"}, {"fanout", "", "other", ""}, {"fanout", "", "default", "queue"}, {"fanout", "", "default", "a"},
			{"direct", "a", "own", "a"}, {"direct", "#", "own", "a"},
			{"topic", "a.*", "own", "a.b"}, {"topic", "a.*", "own", "a.b.c"}, {"topic", "#.a.#", "own", "a"}, {"topic", "a.#", "own", "ab"},
			{"topic", "#", "own", ""}, {"topic", "*", "own", ""}, {"topic", "", "own", ""},
		} {
			name := fmt.Sprint(s.topic, ".", i)
			names := strings.NewReplacer("own", name, "other", name+".other", "default", "", "queue", name)
			config := stock.NewDurablePubSubConfig(s.url, constant(name))
			config.Exchange.Type, config.QueueBind.GenerateRoutingKey = test.kind, constant(test.bindingKey)
			var subscriber initializingSubscriber
			if _, subscriber = s.unchangedClients(config); i%3 == 1 {
				subscriber = testdb.Must(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(s)
			}
			config.Exchange.GenerateName = constant(names.Replace(test.exchange))
			config.Publish.GenerateRoutingKey, config.Publish.ConfirmDelivery = constant(names.Replace(test.routingKey)), true
			publisher, _ := s.unchangedClients(config)
			_, refusal := middleware.NewFailureHandling(nil, publisher, subscriber, name, middleware.Logger(s.log))
			require.NoError(s, subscriber.SubscribeInitialize(name))

			require.NoError(s, publisher.Publish(name, newMessage("a", "dead")))
			channel := testdb.Must(publisher.Connection().Channel())(s)
			stored := testdb.Must(channel.QueueDelete(name, false, false, false))(s)
			require.NoError(s, errors.Join(channel.ExchangeDelete(name, false, false), channel.ExchangeDelete(name+".other", false, false)))
			require.Equal(s, stored == 0, errors.Is(refusal, deduplicator.ErrInvalidOption), "%+v: %v", test, refusal)
		}
	})
}

func TestMissedPoisonQueueIsRecognizedBehindShards(t *testing.T) {
	onService(t, func(s *service) {
		config := stock.NewDurablePubSubConfig(s.url, stock.GenerateQueueNameTopicName)
		config.Exchange.Type, config.QueueBind.GenerateRoutingKey = "direct", stock.GenerateQueueNameTopicName
		config.Publish.GenerateRoutingKey = stock.GenerateQueueNameConstant("poison")
		publisher, _ := s.unchangedClients(config)
		config = amqpshard.WithConsistentHash(config, "stock", 2)
		hashed := testdb.Must(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(s)
		require.Empty(s, routerbind.MissedQueue(publisher, hashed, "poison"))
		require.Contains(s, routerbind.MissedQueue(publisher, hashed, "other"), "routing key")

		toQueues, _ := s.unchangedClients(stock.NewDurableQueueConfig(s.url))
		require.Empty(s, routerbind.MissedQueue(publisher, &amqpshard.Subscriber{}, "poison"))
		require.Contains(s, routerbind.MissedQueue(toQueues, &amqpshard.Subscriber{}, "poison"), "exchange")
	})
}

func TestNacksThatFailureHandlingCannotPreventGetAWarning(t *testing.T) {
	t.Parallel()
	for warning, option := range map[string]middleware.FailureOption{
		"does not apply to this handler": middleware.ExceptHandlers("stock"), "after all middlewares": nil,
	} {
		t.Run(warning, func(t *testing.T) {
			onService(t, func(s *service) {
				config, sink := s.watermillConfig(quorum()), publisherFunc(func() error { return nil })
				config.Marshaler = amqpshard.Marshaler{}
				_, subscriber := s.unchangedClients(config)
				router, hasFailed := message.NewDefaultRouter(nil), new(atomic.Bool)
				router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(s.store, sink, struct{ message.Subscriber }{subscriber},
					"poison", option, middleware.Logger(s.log)))(s))
				router.AddHandler("stock", s.topic, subscriber, "out", sink, func(msg *message.Message) ([]*message.Message, error) {
					if !hasFailed.Swap(true) {
						return nil, errBroken
					}
					return []*message.Message{msg}, nil
				})
				routers.Run(s, router)
				s.publishRounds(config, workload{entities: 1, rounds: 1})
				s.awaitLogged(s.log, warning)
			})
		})
	}
}
