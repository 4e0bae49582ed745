package amqp_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// hashing returns a configuration with three shards. What it declares for the topic is deleted at
// the end.
func (f *fixture) hashing(group string) stock.Config {
	f.Helper()
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, 3, group) })
	return amqpshard.ConsistentHash(f.url, group, 3)
}

func (f *fixture) stockPublisher(config stock.Config) *stock.Publisher {
	f.Helper()
	return brokers.Open(stock.NewPublisher(config, watermill.NopLogger{}))(f)
}

func (f *fixture) shardsSubscriber(config stock.Config) message.Subscriber {
	f.Helper()
	return brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(f)
}

func (f *fixture) read(config stock.Config) <-chan *message.Message {
	f.Helper()
	messages, err := f.shardsSubscriber(config).Subscribe(f.Context(), f.topic)
	require.NoError(f, err)
	return messages
}

// event returns a message with a partition key.
func event(entity, payload string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
	msg.Metadata.Set(ordering.PartitionKeyMetadata, entity)
	return msg
}

// With watermill-amqp's own marshaler a message that was nacked once on a quorum queue
// loops below the router, and a deleted queue looks like an empty message.
func TestMarshalerAlone(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := stock.NewDurableQueueConfig(f.url)
		config.Marshaler = amqpshard.Marshaler{}
		config.Queue.Arguments = amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum}
		f.Cleanup(func() { f.with(func(ch *amqp.Channel) { _, _ = ch.QueueDelete(f.topic, false, false, false) }) })
		subscriber, err := stock.NewSubscriber(config, watermill.NopLogger{})
		require.NoError(f, err)
		defer subscriber.Close()
		messages, err := subscriber.Subscribe(f.Context(), f.topic)
		require.NoError(f, err)

		publisher := f.stockPublisher(config)
		require.NoError(f, publisher.Publish(f.topic, message.NewMessage("u", []byte("first"))))
		counter := amqpshard.DeliveryCountMetadata
		if f.atLeast(4, 3) {
			counter = "x-acquired-count"
		}
		for _, count := range []string{"", "1", "2"} {
			msg := f.receive(messages)
			require.Equal(f, "u", msg.UUID)
			require.Equal(f, count, msg.Metadata.Get(counter))
			require.Equal(f, count != "", msg.Metadata.Get(amqpshard.RedeliveredMetadata) == "true")
			require.NotEmpty(f, msg.Metadata.Get(ordering.PublishedAtMetadata))
			if count == "2" {
				msg.Ack()
			} else {
				msg.Nack()
			}
		}

		f.deleteQueues(f.topic)
		f.eventually(f.topic, isConsumed)
		require.NoError(f, publisher.Publish(f.topic, message.NewMessage("u", []byte("second"))))
		msg := f.receive(messages)
		require.Equal(f, "second", string(msg.Payload))
		msg.Ack()
	})
}

func TestConsistentHashKeepsOrder(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const entities, events = 20, 10
		stockGroup, billing := f.hashing("stock"), f.hashing("billing")
		queues := f.shardsSubscriber(billing).(message.SubscribeInitializer)
		require.NoError(f, queues.SubscribeInitialize(f.topic))
		messages := f.read(stockGroup)
		publisher := f.stockPublisher(stockGroup)
		for n := range events {
			for entity := range entities {
				require.NoError(f, publisher.Publish(f.topic, event(fmt.Sprint(entity), fmt.Sprint(n))))
			}
		}

		// Every third delivery is nacked.
		next := map[string]int{}
		for deliveries := 1; len(next) < entities || sum(next) < entities*events; deliveries++ {
			msg := f.receive(messages)
			entity := msg.Metadata.Get(ordering.PartitionKeyMetadata)
			require.Equal(f, fmt.Sprint(next[entity]), string(msg.Payload), "entity %s", entity)
			if deliveries%3 == 0 {
				msg.Nack()
				continue
			}
			next[entity]++
			msg.Ack()
		}

		// The other group has everything too, each entity in one shard.
		shardOf := map[string]string{}
		total := 0
		for _, queue := range f.queues("billing", 3) {
			n := f.depth(queue)
			require.NotZero(f, n, queue)
			total += n
			for _, delivery := range f.consume(queue, n) {
				entity := delivery.Headers[ordering.PartitionKeyMetadata].(string)
				if shardOf[entity] == "" {
					shardOf[entity] = queue
				}
				require.Equal(f, shardOf[entity], queue, "entity %s", entity)
			}
		}
		require.Equal(f, entities*events, total)
	})
}

func sum(counts map[string]int) (total int) {
	for _, n := range counts {
		total += n
	}
	return total
}

// All messages without the header would go to one shard.
func TestConsistentHashNeedsKey(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		messages := f.read(config)
		publisher := f.stockPublisher(config)
		err := publisher.Publish(f.topic, message.NewMessage("u", nil))
		require.ErrorIs(f, err, ordering.ErrInvalidMessage)
		require.ErrorContains(f, err, `message "u": it has no partition key: set its metadata field "ordering_partition_key"`)
		require.NoError(f, publisher.Publish(f.topic, event("a", "next")))
		msg := f.receive(messages)
		require.Equal(f, "next", string(msg.Payload))
		msg.Ack()
	})
}

// watermill-amqp reports success for what no queue takes.
func TestConsistentHashRefusesWhatNobodyReads(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		publisher := f.stockPublisher(config)
		for range 2 {
			err := publisher.Publish(f.topic, event("a", "early"))
			require.ErrorContains(f, err, "no group reads the topic")
		}
		messages := f.read(config)
		require.NoError(f, publisher.Publish(f.topic, event("a", "heard")))
		msg := f.receive(messages)
		require.Equal(f, "heard", string(msg.Payload))
		msg.Ack()

		other := f.hashing("other")
		topic := f.topic + ".other"
		f.Cleanup(func() { rabbitmq.Drop(f, f.url, topic, 3, "other") })
		require.NoError(f, f.shardsSubscriber(other).(message.SubscribeInitializer).SubscribeInitialize(topic))
		require.NoError(f, publisher.Publish(topic, event("a", "kept")))
		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.ExchangeDelete(topic+".other", false, false)) })
		require.Error(f, publisher.Publish(topic, event("a", "after the last group")))
	})
}

// Fewer shards would leave queues that get messages and have no reader.
func TestConsistentHashRefusesAnotherNumberOfShards(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.read(f.hashing("group"))
		for _, shards := range []int{2, 4} {
			_, err := f.shardsSubscriber(amqpshard.ConsistentHash(f.url, "group", shards)).Subscribe(f.Context(), f.topic)
			require.ErrorIs(f, err, ordering.ErrShards)
			require.ErrorContains(f, err, "has 3 shards")
		}
	})
}

func TestConsistentHashNeedsItsSubscriber(t *testing.T) {
	onBoth(t, func(f *fixture) {
		subscriber, err := stock.NewSubscriber(f.hashing("group"), watermill.NopLogger{})
		require.NoError(f, err)
		defer subscriber.Close()
		_, err = subscriber.Subscribe(f.Context(), f.topic)
		require.ErrorContains(f, err, "use amqpshard.NewWatermillSubscriber")

		_, err = amqpshard.NewWatermillSubscriber(amqpshard.ConsistentHash(f.url, "", 0), amqpshard.WatermillOptions{}, nil)
		require.ErrorContains(f, err, "needs a name and one shard")
	})
}

// A service that has its topic already keeps it.
func TestConsistentHashBesideStockServices(t *testing.T) {
	onBoth(t, func(f *fixture) {
		old := stock.NewDurablePubSubConfig(f.url, nil)
		publisher := f.stockPublisher(old)
		require.NoError(f, publisher.Publish(f.topic, event("a", "nobody reads it")))

		config := f.hashing("group")
		messages := f.read(config)
		require.NoError(f, publisher.Publish(f.topic, event("a", "old")))
		require.NoError(f, f.stockPublisher(config).Publish(f.topic, event("a", "new")))
		for _, want := range []string{"old", "new"} {
			msg := f.receive(messages)
			require.Equal(f, want, string(msg.Payload))
			msg.Ack()
		}
	})
}

func TestConsistentHashKeepsAnAutoDeletedTopicAndRefusesAnotherType(t *testing.T) {
	onBoth(t, func(f *fixture) {
		first, second := f.hashing("first"), f.hashing("second")
		f.watermillSubscriber(first)
		second.Exchange.AutoDeleted = false
		messages := f.subscribe(f.watermillSubscriber(second))
		require.NoError(f, f.watermillPublisher(first).Publish(f.topic, newMessage("a", "1")))
		f.ackPayloads(messages, "1")

		second.Exchange.Type = amqp.ExchangeDirect
		_, err := f.shardsSubscriber(second).Subscribe(f.Context(), f.topic)
		require.ErrorContains(f, err, "'type'")
	})
}

// A shard's subscription declares its queue again.
func TestConsistentHashRepairsDeletedQueue(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		messages := f.read(config)
		queue := f.queues("group", 3)[1]
		f.deleteQueues(queue)
		f.eventually(queue, isConsumed)
		publisher := f.stockPublisher(config)
		for entity := range 20 {
			require.NoError(f, publisher.Publish(f.topic, event(fmt.Sprint(entity), "payload")))
		}
		for range 20 {
			msg := f.receive(messages)
			require.Equal(f, "payload", string(msg.Payload))
			msg.Ack()
		}
	})
}

// A subscription ends though nobody reads it any more, and its messages stay in their shards.
func TestConsistentHashSubscriptionEnds(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.hashing("group")
		ctx, cancel := context.WithCancel(f.Context())
		defer cancel()
		messages, err := f.shardsSubscriber(config).Subscribe(ctx, f.topic)
		require.NoError(f, err)
		publisher := f.stockPublisher(config)
		for entity := range 20 {
			require.NoError(f, publisher.Publish(f.topic, event(fmt.Sprint(entity), "")))
		}
		depth := func(n int) {
			f.Helper()
			require.Eventually(f, func() bool { return f.depth(f.queues("group", 3)...) == n }, timeout, poll)
		}
		depth(17) // one of each shard waits for a reader
		cancel()
		depth(20)
		for msg := range messages {
			msg.Nack()
		}
		depth(20)
	})
}
