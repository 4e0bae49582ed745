package amqp_test

import (
	"strings"
	"sync/atomic"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// subscribeTo123 publishes the messages "1" to "3", subscribes without the plugin, and also returns the log.
func (f *fixture) subscribeTo123(
	config stock.Config, options amqpshard.WatermillOptions,
) (<-chan *message.Message, *logs.Recorder) {
	f.Helper()
	log := logs.NewRecorder()
	subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, options, log))(f)
	require.NoError(f, subscriber.SubscribeInitialize(f.topic))
	require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 3)...))
	return f.subscribe(subscriber), log
}

// firstPrefetched returns the first message when the subscriber has prefetched the other two.
func (f *fixture) firstPrefetched(messages <-chan *message.Message) *message.Message {
	f.Helper()
	first := f.receivePayload(messages, "1")
	f.eventually(f.plainQueue(), func(state amqp.Queue) bool { return state.Messages == 0 })
	return first
}

func (f *fixture) awaitLogged(log *logs.Recorder, text string) {
	f.Helper()
	require.Eventually(f, func() bool { return strings.Contains(errorsOf(log), text) }, timeout, poll, "%q is not logged", text)
}

// shardWithPrefetch returns a config with one shard, whose queue has the arguments.
func (f *fixture) shardWithPrefetch(count int, arguments amqp.Table) stock.Config {
	config := amqpshard.WithConsistentHash(f.watermillConfig(arguments), "group", 1)
	config.Consume.Qos.PrefetchCount = count
	return config
}

func TestNackedMessageComesBackFirstAtAnyPrefetch(t *testing.T) {
	t.Parallel()
	oneQueue := func(f *fixture) stock.Config {
		config := f.watermillConfig(nil)
		config.Consume.Qos.PrefetchCount = 10
		return config
	}
	for name, configure := range map[string]func(f *fixture) stock.Config{
		"a shard":                  func(f *fixture) stock.Config { return f.shardWithPrefetch(10, nil) },
		"a shard without a limit":  func(f *fixture) stock.Config { return f.shardWithPrefetch(0, nil) },
		"a single active consumer": oneQueue,
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				messages, log := f.subscribeTo123(configure(f), amqpshard.WatermillOptions{})
				f.firstPrefetched(messages).Nack()
				f.ackPayloads(messages, "1", "2", "3")
				require.Empty(f, log.Errors())
			})
		})
	}
}

// RabbitMQ 3 requeues it at the back of a quorum queue that has no delivery limit.
func TestNackedMessageComesBackFirstOnAnExistingQuorumQueue(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum, amqp.SingleActiveConsumerArg: true}))
		messages, _ := f.subscribeTo123(config, amqpshard.WatermillOptions{})
		f.receivePayload(messages, "1").Nack()
		f.ackPayloads(messages, "1", "2", "3")
	})
}

func TestNackedMessageComesBackFirstOnAnUnlimitedQuorumQueue(t *testing.T) {
	onService(t, func(s *service) {
		messages, _ := s.subscribeTo123(s.shardWithPrefetch(1, amqp.Table{"x-delivery-limit": int32(-1)}),
			amqpshard.WatermillOptions{})
		s.receivePayload(messages, "1").Nack()
		s.ackPayloads(messages, "1", "2", "3")
	})
}

func TestNackedMessageComesBackFirstIfAPolicyLiftsTheLimit(t *testing.T) {
	onService(t, func(s *service) {
		// The warning about the latter shows that it was read.
		s.applyPolicyWithPriority(1, `{"delivery-limit":-1,"message-ttl":3600000}`)
		config := s.declareWithWatermill(s.watermillConfig(amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum, amqp.SingleActiveConsumerArg: true}))
		messages, log := s.subscribeTo123(config, amqpshard.WatermillOptions{ManagementURL: s.managementURL()})
		s.awaitLogged(log, "message-ttl")
		s.receivePayload(messages, "1").Nack()
		s.ackPayloads(messages, "1", "2", "3")
	})
}

func TestUnreadableMessageIsNotOvertakenWithoutThePlugin(t *testing.T) {
	onEither(t, func(f *fixture) {
		config, fixed := f.shardWithPrefetch(10, nil), new(atomic.Bool)
		config.Marshaler = pickyMarshaler{fixed: fixed}
		messages, log := f.subscribeTo123(config, amqpshard.WatermillOptions{})
		f.ackPayloads(messages, "1")
		f.awaitLogged(log, "holds up its queue")
		f.expectSilence(messages)
		fixed.Store(true)
		f.ackPayloads(messages, "2", "3")
	})
}

func TestMessageThatKeepsReturningIsReported(t *testing.T) {
	onBoth(t, func(f *fixture) {
		messages, log := f.subscribeTo123(f.shardWithPrefetch(10, nil), amqpshard.WatermillOptions{})
		for range 10 {
			f.receivePayload(messages, "1").Nack()
		}
		f.awaitLogged(log, "delivery-limit policy")
	})
}

// nackUntilDead nacks message "1" until it is in the queue of dead letters, and acks the others.
func (f *fixture) nackUntilDead(messages <-chan *message.Message, dead string) {
	f.Helper()
	go func() { // The channel is closed when the test ends.
		for msg := range messages {
			if string(msg.Payload) == "1" {
				msg.Nack()
			}
			msg.Ack()
		}
	}()
	require.Equal(f, "1", string(f.consume(dead, 1)[0].Body))
}

func TestNacksReachAKnownDeliveryLimit(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		prefetch         int
		byPolicy, listed bool
	}{
		"an argument":                      {prefetch: 10},
		"a policy that ManagementURL sees": {prefetch: 10, byPolicy: true, listed: true},
		"any policy at a prefetch of 1":    {prefetch: 1, byPolicy: true},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				if f.atLeast(4, 3) {
					return // It does not count nacks towards the limit.
				}
				arguments, dead := f.deadLetters()
				var options amqpshard.WatermillOptions
				if row.byPolicy {
					f.applyPolicyWithPriority(1, `{"delivery-limit":2}`)
				} else {
					arguments["x-delivery-limit"] = int32(2)
				}
				if row.listed {
					options.ManagementURL = f.managementURL()
				}
				messages, log := f.subscribeTo123(f.shardWithPrefetch(row.prefetch, arguments), options)
				f.nackUntilDead(messages, dead)
				require.Equal(f, row.prefetch > 1, strings.Contains(errorsOf(log), "overtake"), errorsOf(log))
			})
		})
	}
}

func TestRejectedNackIsReportedAsAGapInTheOrder(t *testing.T) {
	onBoth(t, func(f *fixture) {
		arguments, dead := f.deadLetters()
		config := f.shardWithPrefetch(10, arguments)
		config.Consume.NoRequeueOnNack = true
		messages, log := f.subscribeTo123(config, amqpshard.WatermillOptions{})
		f.nackUntilDead(messages, dead)
		f.awaitLogged(log, "NoRequeueOnNack")
	})
}

// watermill-amqp's own subscriber would dead-letter it.
func TestNackAtShutdownIsRequeuedDespiteNoRequeueOnNack(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.watermillConfig(nil)
		config.Consume.NoRequeueOnNack = true
		subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{CloseTimeout: poll}, nil))(f)
		messages := f.subscribe(subscriber)
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, brokers.Series("a", 1)...))
		running := f.receive(messages)
		require.NoError(f, subscriber.Close())
		running.Nack()
		f.ackPayloads(f.subscribe(f.watermillSubscriber(config)), "1")
	})
}
