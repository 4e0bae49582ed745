package bench_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// BenchmarkBrokers handles messages of 16 shards from real brokers, with one statement each on PostgreSQL:
//
//	bare         without protection, read with Watermill's own subscriber: watermill-amqp from a durable
//	             queue for each shard, watermill-kafka from partitions
//	bare-shards  without protection, read with amqpshard or kafkashard
//	groups       with Deduplicate, RejectStale and Groups(50), read with amqpshard or kafkashard
func BenchmarkBrokers(b *testing.B) {
	for _, broker := range []struct {
		name           string
		stock, sharded func(*rig) source
	}{{"rabbitmq", fromQueues, fromAMQPShard}, {"kafka", fromPartitions, fromKafkaShard}} {
		b.Run(broker.name, func(b *testing.B) {
			r := newRig(b, testdb.PGX, 16)
			r.route("bare", "", broker.stock(r), nil, r.bare(r.sell(1)))
			r.route("bare-shards", "bare", broker.sharded(r), nil, r.bare(r.sell(1)))
			r.route("groups", "bare", broker.sharded(r), plugin(r.store, stale, groups), protected(r.sell(1), 0))
			r.compare()
		})
	}
}

// from closes publisher and subscriber at the end.
func (r *rig) from(topic string, publisher message.Publisher, subscriber message.Subscriber) source {
	r.Cleanup(func() { r.check(errors.Join(publisher.Close(), subscriber.Close())) })
	return source{Subscriber: subscriber, topics: []string{topic}, publish: func(messages []*message.Message) error { return publisher.Publish(topic, messages...) }}
}

// fromEach is for subscribers that know no shards: each has a topic of its own.
func (r *rig) fromEach(name string, publisher message.Publisher, subscriber message.Subscriber) source {
	from := r.from("", publisher, subscriber)
	from.topics = make([]string, r.shards)
	for shard := range r.shards {
		from.topics[shard] = fmt.Sprintf("%s.%03d", name, shard)
	}
	from.publish = func(messages []*message.Message) error {
		shards := make([][]*message.Message, r.shards)
		for _, msg := range messages {
			shard := ordering.Shard(msg.Metadata.Get("entity"), r.shards)
			shards[shard] = append(shards[shard], msg)
		}
		for shard, messages := range shards {
			if err := publisher.Publish(from.topics[shard], messages...); err != nil {
				return err
			}
		}
		return nil
	}
	return from
}

func fromQueues(r *rig) source {
	url, topic := services.Value(r, services.AMQP), "bench-"+watermill.NewShortUUID()
	r.Cleanup(func() { rabbitmq.Drop(r, url, topic, r.shards, "stock") })
	config := amqp.NewDurableQueueConfig(url)
	publisher, err := amqp.NewPublisher(config, watermill.NopLogger{})
	r.check(err)
	subscriber, err := amqp.NewSubscriber(config, watermill.NopLogger{})
	r.check(err)
	return r.fromEach(topic+".stock", publisher, subscriber)
}

func fromAMQPShard(r *rig) source {
	url, topic := services.Value(r, services.AMQP), "bench-"+watermill.NewShortUUID()
	r.Cleanup(func() { rabbitmq.Drop(r, url, topic, r.shards, "stock") })
	config := amqpshard.Config{URLs: []string{url}, Group: "stock", Shards: r.shards, Key: ordering.FromMetadata("entity")}
	publisher, err := amqpshard.NewPublisher(config, nil)
	r.check(err)
	subscriber, err := amqpshard.NewSubscriber(config, nil)
	r.check(err)
	return r.from(topic, publisher, subscriber)
}

func fromPartitions(r *rig) source {
	from := fromKafkaShard(r) // creates the topic, and publishes faster
	subscriber, err := kafka.NewSubscriber(kafkashard.SubscriberConfig(strings.Split(services.Value(r, services.Kafka), ","), "stock"), watermill.NopLogger{})
	r.check(err)
	r.Cleanup(func() { r.check(subscriber.Close()) })
	from.Subscriber = subscriber
	return from
}

func fromKafkaShard(r *rig) source {
	config := kafkashard.Config{Brokers: strings.Split(services.Value(r, services.Kafka), ","), Group: "stock", Shards: r.shards, Key: ordering.FromMetadata("entity")}
	publisher, err := kafkashard.NewPublisher(config, nil)
	r.check(err)
	subscriber, err := kafkashard.NewSubscriber(config, nil)
	r.check(err)
	topic := "bench-" + watermill.NewShortUUID()
	r.check(subscriber.SubscribeInitialize(topic))
	return r.from(topic, publisher, subscriber)
}
