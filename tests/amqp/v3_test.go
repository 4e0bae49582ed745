package amqp_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// These tests are about configs of watermill-amqp v3.

// plainV3Config is like plainConfig, but on a topic exchange. Its queue gets messages only if the binding function is
// given the topic, as in v3.
func plainV3Config(url, group string) v3.Config {
	config := v3.NewDurableTopicConfig(url, "", "")
	config.Exchange.GenerateName, config.Exchange.Durable = v3.GenerateExchangeNameTopicName, true
	config.Queue.GenerateName = func(topic string) string { return topic + "." + group + ".000" }
	config.Publish.ConfirmDelivery = true
	return config
}

func convertedConfig(url, group string) stock.Config {
	return amqpv3.Convert(plainV3Config(url, group))
}

// convertedShards is like amqpshard.ConsistentHash, for a plainV3Config.
func convertedShards(url, group string, shards int) stock.Config {
	config := plainV3Config(url, group)
	config.Marshaler, config.Exchange.AutoDeleted = amqpshard.Marshaler{}, true
	return amqpshard.WithConsistentHash(amqpv3.Convert(config), group, shards)
}

// v3Config returns a plainV3Config whose queue is deleted at the end.
func (f *fixture) v3Config() v3.Config {
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 1, "group") })
	return plainV3Config(f.url, "group")
}

func (f *fixture) v3Publisher(config v3.Config) *v3.Publisher {
	return brokers.Open(v3.NewPublisher(config, watermill.NopLogger{}))(f)
}

func (f *fixture) v3Subscriber(config v3.Config) *v3.Subscriber {
	return brokers.Open(v3.NewSubscriber(config, watermill.NopLogger{}))(f)
}

// topicBinder is a builder for v3 that also binds the queue with a key made of all its parameters.
type topicBinder struct{ v3.DefaultTopologyBuilder }

func (b *topicBinder) BuildTopology(
	ch *amqp.Channel, p v3.BuildTopologyParams, config v3.Config, logger watermill.LoggerAdapter,
) error {
	if err := b.DefaultTopologyBuilder.BuildTopology(ch, p, config, logger); err != nil {
		return err
	}
	return ch.QueueBind(p.QueueName, fmt.Sprint(p), p.ExchangeName, false, nil)
}

// equivalent has configs of the two versions that mean the same for a topic. v2 is nil if that version cannot say it.
type equivalent struct {
	v3 func(url, topic string) v3.Config
	v2 func(url, topic string) stock.Config
}

func queueOf(topic string) string { return topic + ".group.000" }

var equivalents = map[string]equivalent{
	"fanout": {
		func(url, _ string) v3.Config { return v3.NewDurablePubSubConfig(url, queueOf) },
		func(url, _ string) stock.Config { return stock.NewDurablePubSubConfig(url, queueOf) },
	},
	"work queue": {
		func(url, _ string) v3.Config {
			config := v3.NewDurableQueueConfig(url)
			config.Queue.GenerateName, config.Publish.GenerateRoutingKey = queueOf, queueOf
			return config
		},
		func(url, _ string) stock.Config {
			config := stock.NewDurableQueueConfig(url)
			config.Queue.GenerateName, config.Publish.GenerateRoutingKey = queueOf, queueOf
			return config
		},
	},
	"topic exchange": {
		func(url, topic string) v3.Config { return v3.NewDurableTopicConfig(url, topic, queueOf(topic)) },
		func(url, topic string) stock.Config {
			config := stock.NewDurablePubSubConfig(url, queueOf)
			config.Exchange.Type, config.Exchange.Durable = amqp.ExchangeTopic, false
			config.QueueBind.GenerateRoutingKey = stock.GenerateQueueNameConstant(topic)
			config.Publish.GenerateRoutingKey = stock.GenerateQueueNameTopicName
			return config
		},
	},
	"own builder": {v3: func(url, _ string) v3.Config {
		config := plainV3Config(url, "group")
		config.TopologyBuilder, config.Queue.Arguments = &topicBinder{}, amqp.Table{"x-max-priority": int32(5)}
		config.QueueBind.GenerateRoutingKey = func(topic string) string { return topic + ".#" }
		return config
	}},
}

// ourTopology returns what amqpshard declares for config, after a message has passed through it.
func (f *fixture) ourTopology(config stock.Config) []string {
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 1, "group") })
	subscriber, exchange := f.watermillSubscriber(config), config.Exchange.GenerateName(f.topic)
	require.NoError(f, f.watermillPublisher(config).Publish(f.topic, newMessage("a", "1")))
	f.ackPayloads(f.subscribe(subscriber), "1")
	config.Queue.GenerateName = queueOf
	return (&side{fixture: f, config: config}).topology(exchange, false)
}

func TestV3ConfigGivesTheTopologyOfV3sSubscriberAndOfItsV2Equivalent(t *testing.T) {
	onEither(t, func(f *fixture) {
		for name, configs := range equivalents {
			theirs := connect(f.T, f.url)
			config := configs.v3(f.url, theirs.topic)
			f.Cleanup(func() { rabbitmq.Drop(f, f.url, theirs.topic, 1, "group") })
			require.NoError(f, theirs.v3Subscriber(config).SubscribeInitialize(theirs.topic))
			declared := side{fixture: theirs, config: amqpv3.Convert(config), isStock: true}
			want := declared.topology(config.Exchange.GenerateName(theirs.topic), false)

			ours := connect(f.T, f.url)
			require.ElementsMatch(f, want, ours.ourTopology(amqpv3.Convert(configs.v3(f.url, ours.topic))), name)
			if configs.v2 != nil {
				ours = connect(f.T, f.url)
				require.ElementsMatch(f, want, ours.ourTopology(configs.v2(f.url, ours.topic)), name)
			}
		}
	})
}

func TestV3ConfigGivesTheShardsOfItsV2Equivalent(t *testing.T) {
	onEither(t, func(f *fixture) {
		for name, configs := range equivalents {
			if configs.v2 == nil || name != "topic exchange" && !need.Long() {
				continue
			}
			shards := func(configure func(url, topic string) stock.Config) []string {
				f := connect(f.T, f.url)
				topology := f.ourTopology(amqpshard.WithConsistentHash(configure(f.url, f.topic), "group", 1))
				ofGroup := f.manage(http.MethodGet, "exchanges/"+f.vhost()+"/"+f.topic+"/bindings/source", noBody)
				require.Contains(f, string(ofGroup), f.topic+".group")
				return append(topology, strings.ReplaceAll(string(ofGroup), f.topic, "TOPIC"))
			}
			converted := func(url, topic string) stock.Config { return amqpv3.Convert(configs.v3(url, topic)) }
			require.Equal(f, shards(configs.v2), shards(converted), name)
		}
	})
}

func TestV3ConfigWithoutABuilderBindsItsShardsByTopicAndGetsNoWarning(t *testing.T) {
	onEither(t, func(f *fixture) {
		config, log := f.v3Config(), logs.NewRecorder()
		config.TopologyBuilder = nil
		sharded := amqpshard.WithConsistentHash(amqpshard.WithConsistentHash(amqpv3.Convert(config), "other", 2), "group", 1)
		messages := f.subscribe(brokers.Open(amqpshard.NewWatermillSubscriber(sharded, amqpshard.WatermillOptions{}, log))(f))
		require.NoError(f, f.watermillPublisher(sharded).Publish(f.topic, newMessage("a", "1")))
		f.ackPayloads(messages, "1")
		require.Empty(f, log.Errors())
	})
}

// With a prefetch of 1 the broker redelivers a nacked message, and with a higher one amqpshard does so from memory.
func TestV3SeesWhichMessagesAreRedelivered(t *testing.T) {
	onEither(t, func(f *fixture) {
		for _, prefetch := range []int{1, 10} {
			f := connect(f.T, f.url)
			config := f.v3Config()
			config.Consume.Qos.PrefetchCount = prefetch
			config.Marshaler = v3.DefaultMarshaler{PreprocessDelivery: func(d amqp.Delivery) amqp.Delivery {
				d.Body = append([]byte("preprocessed "), d.Body...)
				return d
			}}
			converted := amqpv3.Convert(config)
			messages, publisher := f.subscribe(f.watermillSubscriber(converted)), f.watermillPublisher(converted)
			require.NoError(f, publisher.Publish(f.topic, newMessage("a", "1")))
			first := f.receive(messages)
			require.Equal(f, "preprocessed 1", string(first.Payload))
			require.False(f, v3.IsMessageRedelivered(first))
			first.Nack()

			again := f.receive(messages)
			require.True(f, v3.IsMessageRedelivered(again), "prefetch %d", prefetch)
			require.NoError(f, publisher.Publish(f.topic, again.Copy()))
			again.Ack()
			forwarded := f.receive(messages)
			require.False(f, v3.IsMessageRedelivered(forwarded), "a published copy is a new delivery")
			forwarded.Ack()
		}
	})
}

// Under Concurrency, the subscriber builds a waiting message once to read its entity, and again to deliver it.
func TestV3SeesNoRedeliveryInAMessageThatWaitedForItsPredecessor(t *testing.T) {
	onEitherService(t, func(s *service) {
		config := s.v3Config()
		config.Consume.Qos.PrefetchCount = 10
		subscriber, publisher := s.watermillSubscriber(amqpv3.Convert(config)), s.watermillPublisher(amqpv3.Convert(config))
		router, seen, overtaken := message.NewDefaultRouter(s.log), make(chan bool, 4), make(chan struct{})
		router.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(nil, publisherFunc(func() error { return nil }), nil, "poison"))(s),
			testdb.Must(middleware.NewPartitioning(byEntity, middleware.Concurrency(4)))(s),
		)
		router.AddConsumerHandler("stock", s.topic, subscriber, func(msg *message.Message) error {
			switch string(msg.Payload) {
			case "slow":
				wait.Receive(s, "another entity's message", overtaken)
			case "overtakes":
				close(overtaken)
			}
			seen <- v3.IsMessageRedelivered(msg)
			return nil
		})
		routers.Run(s, router)
		events := []*message.Message{
			newMessage("c", "first"), newMessage("a", "slow"), newMessage("a", "waits"), newMessage("b", "overtakes"),
		}
		require.NoError(s, publisher.Publish(s.topic, events...))
		for range events {
			require.False(s, wait.Receive(s, "a message", seen))
		}
	})
}

func TestV3SeesTheRedeliveryOfAnotherConsumersMessageUnderThePlugin(t *testing.T) {
	onEitherService(t, func(s *service) {
		config := amqpv3.Convert(s.v3Config())
		subscriber := s.watermillSubscriber(config)
		require.NoError(s, s.watermillPublisher(config).Publish(s.topic, newMessage("a", "old"), newMessage("a", "new")))
		s.with(func(ch *amqp.Channel) {
			require.NoError(s, ch.Qos(1, 0, false))
			wait.Receive(s, "a delivery", testdb.Must(ch.Consume(s.plainQueue(), "", false, false, false, false, nil))(s))
		})
		seen := make(chan string, 2)
		s.start(subscriber, func(msg *message.Message) error {
			seen <- fmt.Sprintf("%s %t", msg.Payload, v3.IsMessageRedelivered(msg))
			return nil
		})
		require.ElementsMatch(s, []string{"old true", "new false"},
			[]string{wait.Receive(s, "a message", seen), wait.Receive(s, "another message", seen)})
	})
}

// The broker decides which of these set-ups lose the dead letter.
func TestV3sPublisherIsRefusedExactlyIfItMissesThePoisonQueue(t *testing.T) {
	onEither(t, func(f *fixture) {
		ours := func(f *fixture, config stock.Config) initializingSubscriber {
			return brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(f)
		}
		for name, open := range map[string]func(*fixture, v3.Config) initializingSubscriber{
			"v3's subscriber": func(f *fixture, c v3.Config) initializingSubscriber { return f.v3Subscriber(c) },
			"ours":            func(f *fixture, c v3.Config) initializingSubscriber { return ours(f, amqpv3.Convert(c)) },
			"shards": func(f *fixture, c v3.Config) initializingSubscriber {
				return ours(f, amqpshard.WithConsistentHash(amqpv3.Convert(c), "group", 1))
			},
		} {
			f := connect(f.T, f.url)
			config := f.v3Config()
			subscriber, right := open(f, config), f.v3Publisher(config)
			config.Publish.GenerateRoutingKey = queueOf // That is the binding's key in v2.
			wrong := f.v3Publisher(config)

			_, err := middleware.NewFailureHandling(nil, wrong, subscriber, f.topic)
			require.ErrorContains(f, err, "misses the queue", name)
			_, err = middleware.NewFailureHandling(nil, right, subscriber, f.topic)
			require.NoError(f, err, name)
			require.NoError(f, errors.Join(wrong.Publish(f.topic, newMessage("a", "lost")), right.Publish(f.topic, newMessage("a", "kept"))))
			require.Equal(f, "kept", string(f.consume(f.plainQueue(), 1)[0].Body), name)
		}
	})
}

func TestV3sSettingsThatLoseMessagesAreRefused(t *testing.T) {
	onEither(t, func(f *fixture) {
		for advice, mistake := range map[string]func(*v3.Config){
			"set Publish.ConfirmDelivery": func(c *v3.Config) { c.Publish.ConfirmDelivery = false },
			"in place of Publish.Transactional": func(c *v3.Config) {
				c.Queue.Arguments, c.Publish.ConfirmDelivery, c.Publish.Transactional = quorum(), false, true
			},
			"amqpshard.Marshaler{}":      func(c *v3.Config) { c.Queue.Arguments = quorum() },
			"NoRequeueOnNack":            func(c *v3.Config) { c.Consume.NoRequeueOnNack = true },
			"the argument x-message-ttl": func(c *v3.Config) { c.Queue.Arguments = amqp.Table{"x-message-ttl": 1000} },
		} {
			config := f.v3Config()
			mistake(&config)
			_, err := middleware.NewFailureHandling(nil, f.v3Publisher(config), f.v3Subscriber(config), f.topic)
			require.ErrorIs(f, err, deduplicator.ErrInvalidOption)
			require.ErrorContains(f, err, advice)
		}

		config := f.v3Config()
		require.Empty(f, routerbind.Losses(f.v3Publisher(config), f.v3Subscriber(config)))
		config.Queue.Arguments = amqp.Table{"x-message-ttl": 600_000}
		require.Equal(f, "x-message-ttl", routerbind.ExpiringArgument(f.watermillSubscriber(amqpv3.Convert(config))))
	})
}

func TestOutboxStoresOnlyWhatV3sMarshalerCanSend(t *testing.T) {
	onEitherService(t, func(s *service) {
		store := func(config v3.Config) (errs []error) {
			for _, publisher := range []message.Publisher{s.v3Publisher(config), s.watermillPublisher(amqpv3.Convert(config))} {
				msg := newMessage("a", "")
				msg.Metadata.Set("CC", "accounting")
				tx := testdb.Must(s.store.DB().BeginTx(s.Context(), nil))(s)
				errs = append(errs, deduplicator.NewOutbox(s.store, publisher).Publish(s.Context(), tx, s.topic, msg))
				require.NoError(s, tx.Rollback())
			}
			return errs
		}
		config := s.v3Config()
		for _, err := range store(config) {
			require.ErrorIs(s, err, ordering.ErrInvalidMessage)
		}

		config.Marshaler = v3.DefaultMarshaler{PostprocessPublishing: func(p amqp.Publishing) amqp.Publishing {
			delete(p.Headers, "CC")
			return p
		}}
		require.NoError(s, errors.Join(store(config)...))
	})
}
