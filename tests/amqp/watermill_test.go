package amqp_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

var byEntity = ordering.FromMetadata("entity")

// plainConfig has watermill-amqp's defaults with confirms. Its queue is named like a group's first shard.
func plainConfig(url, group string) stock.Config {
	config := stock.NewDurablePubSubConfig(url, func(topic string) string { return topic + "." + group + ".000" })
	config.Publish.ConfirmDelivery = true
	return config
}

// watermillConfig returns a plainConfig whose queue has the arguments, and is deleted at the end.
func (f *fixture) watermillConfig(arguments amqp.Table) stock.Config {
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 1, "group") })
	config := plainConfig(f.url, "group")
	config.Queue.Arguments = arguments
	return config
}

func (f *fixture) plainQueue() string { return f.queues("group", 1)[0] }

func quorum() amqp.Table { return amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum} }

// declareWithWatermill declares the queue with watermill-amqp's own subscriber.
func (f *fixture) declareWithWatermill(config stock.Config) stock.Config {
	f.Helper()
	subscriber := brokers.Open(stock.NewSubscriber(config, watermill.NopLogger{}))(f)
	require.NoError(f, subscriber.SubscribeInitialize(f.topic))
	return config
}

func (f *fixture) watermillPublisher(config stock.Config) *amqpshard.WatermillPublisher {
	f.Helper()
	return brokers.Open(amqpshard.NewWatermillPublisher(config, byEntity, nil))(f)
}

// watermillSubscriber has declared the topic.
func (f *fixture) watermillSubscriber(config stock.Config) *amqpshard.WatermillSubscriber {
	f.Helper()
	subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(f)
	require.NoError(f, subscriber.SubscribeInitialize(f.topic))
	return subscriber
}

// proxied returns a proxy before the broker, and its URL.
func (f *fixture) proxied(t testing.TB) (*proxy.Proxy, string) {
	var config amqpshard.Config
	network, through := f.through(t)
	through(&config)
	return network, config.URLs[0]
}

// deadLetters returns the arguments that send rejected messages to a new queue, and that queue.
func (f *fixture) deadLetters() (amqp.Table, string) {
	name := f.topic + ".dead"
	f.with(func(ch *amqp.Channel) {
		_, err := ch.QueueDeclare(name, true, false, false, false, nil)
		require.NoError(f, err)
	})
	f.Cleanup(func() { f.with(func(ch *amqp.Channel) { _, _ = ch.QueueDelete(name, false, false, false) }) })
	return amqp.Table{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": name}, name
}

func errorsOf(recorder *logs.Recorder) string {
	var text strings.Builder
	for _, entry := range recorder.Errors() {
		if entry.Err != nil {
			text.WriteString(entry.Err.Error() + "\n")
		}
	}
	return text.String()
}

func TestWatermillClientsKeepTheContract(t *testing.T) {
	t.Parallel()
	const shards = 2
	configs := map[string]func(url, group string) stock.Config{
		"ConsistentHash":  func(url, group string) stock.Config { return amqpshard.ConsistentHash(url, group, shards) },
		"one queue":       plainConfig,
		"one queue of v3": convertedConfig,
	}
	if need.Long() {
		configs["shards of v3"] = func(url, group string) stock.Config { return convertedShards(url, group, shards) }
	}
	for name, configure := range configs {
		t.Run(name, func(t *testing.T) {
			onEither(t, func(f *fixture) {
				brokers.Contract(f.T, func(t testing.TB) message.Publisher {
					return brokers.Open(amqpshard.NewWatermillPublisher(configure(f.url, ""), byEntity, nil))(t)
				}, func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy) {
					network, url := f.proxied(t)
					t.Cleanup(func() { rabbitmq.Drop(t, f.url, topic, shards, group) })
					options := amqpshard.WatermillOptions{}
					return brokers.Open(amqpshard.NewWatermillSubscriber(configure(url, group), options, nil))(t), network
				})
			})
		})
	}
}

func TestWatermillSubscriberReadsAheadOnlyWhereItIsSafe(t *testing.T) {
	t.Parallel()
	const single, limit = amqp.SingleActiveConsumerArg, "x-delivery-limit"
	const kind, ofQuorum = amqp.QueueTypeArg, amqp.QueueTypeQuorum
	for name, row := range map[string]struct {
		arguments     amqp.Table
		exists        bool
		lacks, lacks4 string // on every version, and from RabbitMQ 4 on
	}{
		"new classic queue": {},
		"new quorum queue":  {arguments: quorum()},
		"opted out":         {arguments: amqp.Table{single: false}, lacks: single},
		"existing, plain":   {exists: true, lacks: single},
		"existing, single":  {exists: true, arguments: amqp.Table{single: true}},
		"default limit":     {exists: true, arguments: amqp.Table{kind: ofQuorum, single: true}, lacks4: "limit of 20"},
		"low limit":         {arguments: amqp.Table{kind: ofQuorum, limit: 5}, lacks: "limit of 5"},
		"unreachable limit": {exists: true, arguments: amqp.Table{kind: ofQuorum, single: true, limit: math.MaxInt32}},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				config, lacks := f.watermillConfig(row.arguments), row.lacks
				if row.exists {
					f.declareWithWatermill(config)
				}
				if row.lacks4 != "" && f.atLeast(4, 0) {
					lacks = row.lacks4
				}
				r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
				require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 2)...))
				first := r.WantPayloadsFromTo(1, 1)[0]
				if lacks == "" {
					require.Nil(f, r.Obstacle())
				} else {
					require.Contains(f, r.Obstacle().Text, lacks)
					r.ExpectNothing()
					first.Ack()
				}
				r.WantPayloadsFromTo(2, 2)
				require.Empty(f, r.Warnings())
				if row.exists {
					f.declareWithWatermill(config) // The broker would refuse it if the arguments had changed.
				}
			})
		})
	}
}

func TestWatermillSubscriberNamesTheSettingThatConflicts(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(nil)
		f.watermillSubscriber(config)
		config.Exchange.Type = amqp.ExchangeTopic
		subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(f)
		require.ErrorContains(f, subscriber.SubscribeInitialize(f.topic), "'type' for exchange")
	})
}

// fixedArguments declares its queue without arguments, whatever it is given.
type fixedArguments struct{ stock.DefaultTopologyBuilder }

func (b *fixedArguments) BuildTopology(
	ch *amqp.Channel, queue, exchange string, config stock.Config, logger watermill.LoggerAdapter,
) error {
	config.Queue.Arguments = nil
	return b.DefaultTopologyBuilder.BuildTopology(ch, queue, exchange, config, logger)
}

func TestWatermillSubscriberChecksTheQueueOfACustomTopology(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(nil)
		config.TopologyBuilder = &fixedArguments{}
		r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
		require.True(f, r.Obstacle().Shared)
	})
}

// addedArguments declares its queue with its own arguments beside those that it is given.
type addedArguments struct {
	stock.DefaultTopologyBuilder
	own amqp.Table
}

func (b *addedArguments) BuildTopology(
	ch *amqp.Channel, queue, exchange string, config stock.Config, logger watermill.LoggerAdapter,
) error {
	all := maps.Clone(b.own)
	maps.Copy(all, config.Queue.Arguments)
	config.Queue.Arguments = all
	return b.DefaultTopologyBuilder.BuildTopology(ch, queue, exchange, config, logger)
}

func TestAdviceForAQueueThatCannotBeVerifiedTurnsConcurrencyOn(t *testing.T) {
	t.Parallel()
	for name, own := range map[string]amqp.Table{
		"classic": {"x-dead-letter-exchange": "failed"},
		"quorum":  {"x-dead-letter-exchange": "failed", amqp.QueueTypeArg: amqp.QueueTypeQuorum},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				config := f.watermillConfig(nil)
				config.TopologyBuilder, config.Consume.Qos.PrefetchCount = &addedArguments{own: own}, 10
				before := f.watermillSubscriber(config)
				publisher := f.watermillPublisher(config)
				require.NoError(f, publisher.Publish(f.topic, newMessage("a", "1")))
				obstacle := prefetch.PlaceOf(brokers.Take(f, f.subscribe(before), 1)[0], false).Limits.Obstacle
				assert.Regexp(f, "cannot be verified.*config.Queue.Arguments", obstacle)
				assert.NotContains(f, obstacle, "has no single active consumer")
				require.NoError(f, before.Close())
				require.NoError(f, publisher.Publish(f.topic, newMessage("b", "2"), newMessage("c", "3")))

				config.Queue.Arguments = own
				messages := f.subscribe(f.watermillSubscriber(config))
				first := f.receive(messages)
				defer first.Ack()
				place := prefetch.PlaceOf(first, false)
				require.Empty(f, place.Limits.Obstacle)
				place.Ask(&prefetch.Concurrency{Limit: 2, Entity: byEntity})
				f.receive(messages).Ack() // It arrives while the first is unacked.
			})
		})
	}
}

func TestWatermillSubscriberSeesThatQuorumIsTheDefaultQueueType(t *testing.T) {
	onBoth(t, func(f *fixture) {
		if !f.atLeast(4, 0) {
			return // Only later versions have a default limit.
		}
		vhost := "vhosts/" + f.topic
		f.manage("PUT", vhost, `{"default_queue_type":"quorum"}`)
		f.Cleanup(func() { f.manage("DELETE", vhost, noBody) })
		address, err := url.Parse(f.url)
		require.NoError(f, err)
		address.Path = "/" + f.topic

		old := plainConfig(address.String(), "old")
		old.Queue.Arguments = amqp.Table{amqp.SingleActiveConsumerArg: true}
		r := brokers.ReadAhead(f, f.watermillSubscriber(f.declareWithWatermill(old)), f.topic, brokers.DefaultWindow)
		require.Contains(f, r.Obstacle().Text, "limit of 20")
		r = brokers.ReadAhead(f, f.watermillSubscriber(plainConfig(address.String(), "new")), f.topic, brokers.DefaultWindow)
		require.Nil(f, r.Obstacle())
	})
}

func TestWatermillSubscriberBoundsItsReadAhead(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(nil)
		subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{Prefetch: 10}, nil))(f)
		r := brokers.ReadAhead(f, subscriber, f.topic, 1000)
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 30)...))
		r.WantPayloadsFromTo(1, 10)
		r.ExpectNothing()
		require.Equal(f, 20, f.depth(f.plainQueue()))
	})
}

func TestWatermillSubscriberPassesNacksOnWithoutThePlugin(t *testing.T) {
	onBoth(t, func(f *fixture) {
		arguments, dead := f.deadLetters()
		config := f.watermillConfig(arguments)
		config.Consume.NoRequeueOnNack, config.Consume.Qos.PrefetchCount = true, 10
		messages := f.subscribe(f.watermillSubscriber(config))
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 3)...))
		f.receive(messages).Ack()
		f.receive(messages).Nack()
		require.Equal(f, []string{"3"}, brokers.Payloads(brokers.Take(f, messages, 1)))
		require.Equal(f, "2", string(f.consume(dead, 1)[0].Body))
	})
}

// The plugin nacks only to give a message back, as at shutdown.
func TestNacksOfThePluginNeverDropAMessage(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(nil))
		config.Consume.NoRequeueOnNack = true
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 1)...))
		r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
		r.WantPayloadsFromTo(1, 1)[0].Nack()
		r.WantPayloadsFromTo(1, 1)
		r.Stop()
		f.eventually(f.plainQueue(), func(state amqp.Queue) bool { return state.Messages == 1 })
	})
}

func TestWatermillClientsKeepTheMarshalerOnQuorumQueues(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(quorum())
		config.Marshaler = stock.DefaultMarshaler{MessageUUIDHeaderKey: "x-message-id"}
		messages, sent := f.subscribe(f.watermillSubscriber(config)), newMessage("a", "1")
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, sent))
		f.receive(messages).Nack()
		redelivered := brokers.Take(f, messages, 1)[0] // It has a counter, which is not a string.
		require.Equal(f, sent.UUID, redelivered.UUID)
		require.Equal(f, "a", redelivered.Metadata.Get(ordering.PartitionKeyMetadata))
	})
}

// pickyMarshaler cannot read the payload "2" while it is broken.
type pickyMarshaler struct {
	stock.DefaultMarshaler
	fixed *atomic.Bool
}

func (m pickyMarshaler) Unmarshal(d amqp.Delivery) (*message.Message, error) {
	if string(d.Body) == "2" && !m.fixed.Load() {
		return nil, errors.New("unknown schema")
	}
	return m.DefaultMarshaler.Unmarshal(d)
}

func TestUnreadableMessageIsNeitherLostNorOvertaken(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config, fixed := f.watermillConfig(nil), new(atomic.Bool)
		config.Marshaler = pickyMarshaler{fixed: fixed}
		log := logs.NewRecorder()
		subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, log))(f)
		r := brokers.ReadAhead(f, subscriber, f.topic, brokers.DefaultWindow)
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 3)...))
		r.WantPayloadsFromTo(1, 1)[0].Ack()
		r.AwaitWarning("holds up its queue")
		require.True(f, slices.ContainsFunc(log.Errors(), func(e logs.Entry) bool { return e.Fields["entity"] == "a" }))
		r.ExpectNothing()
		require.Eventually(f, func() bool {
			err := subscriber.Ready(f.Context())
			return err != nil && strings.Contains(err.Error(), "unknown schema")
		}, timeout, poll)
		fixed.Store(true)
		r.WantPayloadsFromTo(2, 3)
	})
}

// silentMarshaler returns no message for the payload "2", and no error either.
type silentMarshaler struct{ stock.DefaultMarshaler }

func (m silentMarshaler) Unmarshal(d amqp.Delivery) (msg *message.Message, err error) {
	if string(d.Body) != "2" {
		msg, err = m.DefaultMarshaler.Unmarshal(d)
	}
	return msg, err
}

// panickingMarshaler panics at the payload "2".
type panickingMarshaler struct{ stock.DefaultMarshaler }

func (m panickingMarshaler) Unmarshal(d amqp.Delivery) (*message.Message, error) {
	if string(d.Body) == "2" {
		panic("unknown schema")
	}
	return m.DefaultMarshaler.Unmarshal(d)
}

func TestUnreadableMessageIsDeadLetteredAsConfigured(t *testing.T) {
	t.Parallel()
	for name, marshaler := range map[string]stock.Marshaler{
		"an error": pickyMarshaler{fixed: new(atomic.Bool)}, "no message": silentMarshaler{}, "a panic": panickingMarshaler{},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				arguments, dead := f.deadLetters()
				config := f.watermillConfig(arguments)
				config.Marshaler, config.Consume.NoRequeueOnNack = marshaler, true
				r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
				require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 3)...))
				r.WantPayloadsFromTo(1, 1)
				r.WantPayloadsFromTo(3, 3)
				require.Equal(f, "2", string(f.consume(dead, 1)[0].Body))
			})
		})
	}
}

func TestWatermillSubscriberSurvivesALostConnectionAndADeletedQueue(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(quorum())
		publisher := f.watermillPublisher(config)
		network, url := f.proxied(f)
		config.Connection = stock.ConnectionConfig{AmqpURI: url, Reconnect: stock.DefaultReconnectConfig()}
		r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
		require.NoError(f, publisher.Publish(f.topic, brokers.Series("a", 3)...))
		cut := r.WantPayloadsFromTo(1, 3)
		network.Cut()
		await(f, cut[0].Context().Done(), "the context of a message ends with its connection")
		brokers.AckBackward(r.WantPayloadsFromTo(1, 3))

		f.deleteQueues(f.plainQueue())
		f.eventually(f.plainQueue(), isConsumed)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "4")))
		r.WantPayloadsFromTo(4, 4)
	})
}

func TestAddedSingleActiveConsumerIsLogged(t *testing.T) {
	onBoth(t, func(f *fixture) {
		logged := func(config stock.Config) bool {
			log := watermill.NewCaptureLogger() //nolint:forbidigo // It needs Info lines, and reads them only after Close.
			subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, log))(f)
			f.subscribe(subscriber)
			require.NoError(f, subscriber.Close())
			require.Empty(f, log.Captured()[watermill.ErrorLogLevel])
			return strings.Contains(fmt.Sprint(log.Captured()[watermill.InfoLogLevel]), amqp.SingleActiveConsumerArg)
		}
		require.True(f, logged(f.watermillConfig(nil)))
		require.False(f, logged(f.watermillConfig(amqp.Table{amqp.SingleActiveConsumerArg: true})), "the config has asked for it")
	})
}

func TestInstancesThatStandAsideKeepAnExpiringQueueAlive(t *testing.T) {
	t.Parallel()
	for name, configure := range map[string]func(f *fixture) stock.Config{
		"a policy": func(f *fixture) stock.Config {
			f.applyPolicyWithPriority(1, fmt.Sprintf(`{"expires":%d}`, expiry.Milliseconds()))
			return f.watermillConfig(nil)
		},
		"an argument, and an exclusive consumer": func(f *fixture) stock.Config {
			config := f.watermillConfig(amqp.Table{"x-expires": int32(expiry.Milliseconds())})
			config.Consume.Exclusive = true
			return f.declareWithWatermill(config)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onEither(t, func(f *fixture) {
				config := configure(f)
				var stops []func()
				for range 2 {
					r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
					r.StandAside(true)
					stops = append(stops, r.Stop)
					go nackWhenReleased(r.Messages)
				}
				require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 3)...))
				time.Sleep(expiry + 2*silence)
				messages := f.subscribe(f.watermillSubscriber(config))
				if config.Consume.Exclusive { // The others cannot see that this one waits.
					for _, stop := range stops {
						stop()
					}
				}
				f.ackPayloads(messages, "1", "2", "3")
			})
		})
	}
}

// nackWhenReleased does what the plugin does with messages while it cannot work.
func nackWhenReleased(messages <-chan *message.Message) {
	for msg := range messages {
		go func() {
			<-prefetch.ShardFrom(msg.Context()).Released()
			msg.Nack()
		}()
	}
}

func TestExclusiveConsumerReadsAheadAndOthersStandBy(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(nil))
		config.Consume.Exclusive = true
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 2)...))
		first := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
		first.WantPayloadsFromTo(1, 2)
		standby := f.watermillSubscriber(config)
		second := brokers.ReadAhead(f, standby, f.topic, brokers.DefaultWindow)
		require.Eventually(f, func() bool { return standby.Ready(f.Context()) == nil }, timeout, poll)
		first.Stop()
		second.WantPayloadsFromTo(1, 2)
		require.Empty(f, second.Warnings())
	})
}

// Two topics share one exchange, which routes by their names.
func TestWithConsistentHashKeepsExchangeBindingAndMarshaler(t *testing.T) {
	onBoth(t, func(f *fixture) {
		exchange := f.topic + ".events"
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, exchange, 0) })
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 2, "group") })
		old := stock.NewDurablePubSubConfig(f.url, stock.GenerateQueueNameTopicNameWithSuffix("old"))
		old.Marshaler, old.Publish.ConfirmDelivery = stock.CorrelatingMarshaler{}, true
		old.Exchange.Type, old.Exchange.GenerateName = amqp.ExchangeTopic, func(string) string { return exchange }
		old.Publish.GenerateRoutingKey = func(topic string) string { return topic }
		old.QueueBind.GenerateRoutingKey = func(queue string) string { return strings.TrimSuffix(queue, "_old") }
		config := amqpshard.WithConsistentHash(old, "group", 2)

		messages, publisher := f.subscribe(f.watermillSubscriber(config)), f.watermillPublisher(config)
		require.NoError(f, publisher.Publish("another", newMessage("a", "of another topic")))
		sent := []*message.Message{event("a", "old publisher"), newMessage("a", "new publisher")}
		require.NoError(f, f.stockPublisher(old).Publish(f.topic, sent[0]))
		require.NoError(f, publisher.Publish(f.topic, sent[1]))
		for i, msg := range brokers.Take(f, messages, 2) {
			require.Equal(f, sent[i].UUID, msg.UUID)
		}
	})
}

func TestWithConsistentHashShardsAQueueConfig(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 2, "group") })
		config := amqpshard.WithConsistentHash(stock.NewDurableQueueConfig(f.url), "group", 2)
		config.Publish.ConfirmDelivery = true
		f.watermillSubscriber(config)
		publisher := f.watermillPublisher(config)
		for entity := range 40 {
			require.NoError(f, publisher.Publish(f.topic, newMessage(strconv.Itoa(entity), "")))
		}
		for _, queue := range f.queues("group", 2) {
			f.eventually(queue, func(state amqp.Queue) bool { return state.Messages > 0 })
		}
	})
}

// publishUntilBothReceive publishes until each subscription has received a message.
func (f *fixture) publishUntilBothReceive(publisher message.Publisher, first, second <-chan *message.Message) {
	f.Helper()
	for deadline, entity, served := time.Now().Add(timeout), 0, 0; served != 0b11; entity++ {
		require.True(f, time.Now().Before(deadline), "only one instance gets messages")
		require.NoError(f, publisher.Publish(f.topic, newMessage(strconv.Itoa(entity), "")))
		select {
		case msg := <-first:
			served |= 0b01
			msg.Ack()
		case msg := <-second:
			served |= 0b10
			msg.Ack()
		case <-time.After(timeout):
		}
		time.Sleep(poll)
	}
}

// declareAsReleased declares the group with the names and arguments that existing deployments have.
func (f *fixture) declareAsReleased(ch *amqp.Channel) {
	group := f.topic + ".group"
	require.NoError(f, ch.ExchangeDeclare(group, "x-consistent-hash", true, false, false, false, amqp.Table{
		"alternate-exchange": group + " has 3 shards", "hash-header": "ordering_partition_key",
	}))
	for _, queue := range f.queues("group", 3) {
		_, err := ch.QueueDeclare(queue, true, false, false, false, amqp.Table{
			"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": int32(math.MaxInt32),
		})
		require.NoError(f, err)
		require.NoError(f, ch.QueueBind(queue, "1", group, false, nil))
	}
	require.NoError(f, ch.ExchangeDeclare(f.topic, "fanout", true, true, false, false, nil))
	require.NoError(f, ch.ExchangeBind(group, "", f.topic, false, nil))
}

func TestConsistentHashInstancesShareTheShards(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		f.with(f.declareAsReleased)
		first := f.read(config)
		for _, queue := range f.queues("group", 3) {
			f.eventually(queue, isConsumed)
		}
		f.publishUntilBothReceive(f.watermillPublisher(config), first, f.read(config))
	})
}

// The old instance has watermill-amqp's prefetch of 1, and the new one reads ahead as the plugin does. They share the
// three shards, and the new one takes them all when the old one stops.
func TestConsistentHashMovesToThePluginInARollingDeploy(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := f.hashing("group")
		old, publisher := f.watermillSubscriber(config), f.watermillPublisher(config)
		messages := f.subscribe(old)
		f.eventually(f.queues("group", 3)[0], isConsumed)
		r := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow)
		f.publishUntilBothReceive(publisher, messages, r.Messages)
		require.NoError(f, old.Close())
		require.NoError(f, publisher.Publish(f.topic, brokers.Series("a", 2)...))
		// The second message arrives only by read-ahead, since the first is never acked.
		for payload := ""; payload != "2"; {
			msg := f.receive(r.Messages)
			payload = string(msg.Payload)
			go func() {
				<-prefetch.ShardFrom(msg.Context()).Released()
				msg.Nack()
			}()
		}
		require.Empty(f, r.Warnings())
	})
}

func TestConsistentHashWorksWithoutPermissionForHeartbeats(t *testing.T) {
	t.Parallel()
	const exactNames = `^TOPIC([.]group([.][0-9]{3}| has 3 shards)?)?$`
	for name, granted := range map[string]permissions{
		"to declare": {exactNames, exactNames, exactNames},
		"to listen":  {".*", ".*", exactNames},
		"to publish": {".*", exactNames + "|^amq[.]gen", ".*"},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				config, user := f.hashing("group"), amqpshard.Config{}
				f.user(granted)(&user)
				config.Connection.AmqpURI = user.URLs[0]
				r := brokers.ReadAhead(f, f.shardsSubscriber(config), f.topic, brokers.DefaultWindow)
				r.AwaitWarning("instances cannot share the shards")
				require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 2)...))
				r.WantPayloadsFromTo(1, 2)
			})
		})
	}
}

// unknownType renames the exchange type on the wire, so that the broker responds as it does without the plugin.
type unknownType struct{ net.Conn }

const realType, fakeType = "x-consistent-hash", "x-nonexistent-one"

func (c unknownType) Write(p []byte) (int, error) {
	return c.Conn.Write(bytes.ReplaceAll(p, []byte(realType), []byte(fakeType)))
}

func (c unknownType) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	copy(p, bytes.ReplaceAll(p[:n], []byte(fakeType), []byte(realType)))
	return n, err
}

func TestMissingPluginIsNamed(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		config.Connection.AmqpConfig = &amqp.Config{Dial: func(network, address string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(f.Context(), network, address)
			return unknownType{conn}, err
		}}
		_, err := f.shardsSubscriber(config).Subscribe(f.Context(), f.topic)
		require.ErrorContains(f, err, "rabbitmq-plugins enable rabbitmq_consistent_hash_exchange")
	})
}

func TestWatermillPublisherSaysWhatWasNotStored(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(amqp.Table{"x-max-length": 1, "x-overflow": "reject-publish"}))
		publisher, batch := f.watermillPublisher(config), brokers.Series("a", 3)
		invalid := newMessage("a", "")
		invalid.Metadata.Set("CC", "x")
		require.ErrorIs(f, publisher.Publish(f.topic, batch[0], invalid), ordering.ErrInvalidMessage)

		var failed *ordering.PublishError
		require.ErrorAs(f, publisher.Publish(f.topic, batch...), &failed)
		require.Equal(f, []string{batch[1].UUID}, failed.Unknown)
		require.Equal(f, []string{batch[2].UUID}, failed.Unsent)
	})
}

func TestWatermillPublisherRefusesWhatNobodyReads(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		publisher := f.watermillPublisher(config)
		require.ErrorIs(f, publisher.Publish(f.topic, newMessage("a", "early")), amqpshard.ErrNoGroup)
		f.watermillSubscriber(config)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "stored")))
		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.ExchangeDelete(f.topic+".group", false, false)) })
		require.ErrorIs(f, publisher.Publish(f.topic, newMessage("a", "late")), amqpshard.ErrNoGroup)
	})
}

func TestWatermillPublisherWarnsOfSettingsThatLoseMessages(t *testing.T) {
	onBoth(t, func(f *fixture) {
		warnings := func(config stock.Config, topic string) string {
			f.Cleanup(func() { rabbitmq.Drop(f, f.url, topic, 0) })
			recorder := logs.NewRecorder()
			publisher := brokers.Open(amqpshard.NewWatermillPublisher(config, byEntity, recorder))(f)
			require.NoError(f, publisher.Publish(topic, newMessage("a", "")))
			return errorsOf(recorder)
		}
		require.Empty(f, warnings(plainConfig(f.url, "group"), f.topic))
		logged := warnings(stock.NewNonDurablePubSubConfig(f.url, nil), f.topic+".transient")
		for _, remedy := range []string{"Exchange.Durable", "NotPersistentDeliveryMode"} {
			require.Contains(f, logged, remedy)
		}
	})
}
