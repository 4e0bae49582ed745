package amqpshard

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// ConsistentHash returns a configuration of watermill-amqp that keeps the order of each
// entity's messages by an exchange of type x-consistent-hash. [NewPublisher] and [NewSubscriber]
// are better for new services: there all instances work, and no key moves. Publish with
// watermill-amqp's own publisher, and read with [NewConsistentHashSubscriber]:
//
//	config := amqpshard.ConsistentHash(url, "stock", 8)
//	publisher, err := amqp.NewPublisher(config, logger)
//	subscriber, err := amqpshard.NewConsistentHashSubscriber(config, logger)
//
// Each group gets every message of a topic. Within a group, messages with the same
// [ordering.PartitionKeyMetadata] go through one shard, in order. Publish refuses a
// message without that field: the error matches [ordering.ErrInvalidMessage]. Publishers ignore
// group and shards.
//
// Topic "orders" is the fanout exchange orders. Group "stock" is the exchange
// orders.stock behind it, of type x-consistent-hash, and one quorum queue for each shard:
// orders.stock.000 and so on. The broker needs the plugin
// rabbitmq_consistent_hash_exchange. To change the number of shards, delete the group's
// exchange and queues first. Keys can move to another shard when a queue is deleted or
// the broker restarts.
//
// A topic exists while a group has it. Until then Publish stores nothing and returns an
// error. Set config.Exchange.AutoDeleted to false if other
// services declare the topic with amqp.NewDurablePubSubConfig, or if nobody has to read
// it. The broker then drops what no group reads, and Publish returns nil.
//
// A message that is nacked comes back first in its shard, as often as it is nacked. To
// limit that, set x-delivery-limit and x-dead-letter-exchange in config.Queue.Arguments.
// RabbitMQ 4.3 does not count nacks towards that limit.
func ConsistentHash(url, group string, shards int) stock.Config {
	topology := hashTopology{name: group, shards: shards}
	config := stock.NewDurablePubSubConfig(url, func(topic string) string { return topology.group(topic).exchange() })
	config.Marshaler = keyMarshaler{}
	config.Publish.ConfirmDelivery = true
	// The topic goes with its last group. So the broker refuses what nobody reads.
	config.Exchange.AutoDeleted = true
	config.Queue.Arguments = amqp.Table{
		amqp.QueueTypeArg:            amqp.QueueTypeQuorum,
		amqp.SingleActiveConsumerArg: true,
		// RabbitMQ 4 drops a message after 20 deliveries if there is no limit, and
		// RabbitMQ 3 puts a nacked one last.
		"x-delivery-limit": int32(math.MaxInt32),
	}
	config.TopologyBuilder = topology
	return config
}

// keyMarshaler refuses messages without a partition key: the exchange would send
// all of them to one shard.
type keyMarshaler struct{ Marshaler }

func (m keyMarshaler) Marshal(msg *message.Message) (amqp.Publishing, error) {
	if msg.Metadata.Get(ordering.PartitionKeyMetadata) == "" {
		return amqp.Publishing{}, invalid(msg, "it has no partition key: set its metadata field %q to the id of its entity", ordering.PartitionKeyMetadata)
	}
	return m.Marshaler.Marshal(msg)
}

// hashTopology declares the objects of [ConsistentHash].
type hashTopology struct {
	stock.DefaultTopologyBuilder
	name   string
	shards int
}

func (t hashTopology) group(topic string) group { return group{topic, t.name, t.shards} }

// ExchangeDeclare is what a publisher calls before it first uses a topic.
func (t hashTopology) ExchangeDeclare(ch *amqp.Channel, topic string, config stock.Config) error {
	if !config.Exchange.AutoDeleted {
		return t.declareTopic(ch, topic, config)
	}
	err := ch.ExchangeDeclarePassive(topic, config.Exchange.Type, true, true, false, false, nil)
	if isRefused(err, amqp.NotFound, "") {
		return fmt.Errorf("amqpshard: topic %q: %w", topic, ErrNoGroup)
	}
	return err
}

func (t hashTopology) declareTopic(ch *amqp.Channel, topic string, config stock.Config) error {
	err := t.DefaultTopologyBuilder.ExchangeDeclare(ch, topic, config)
	if isRefused(err, amqp.PreconditionFailed, "'auto_delete'") {
		err = fmt.Errorf("another service declared it: set config.Exchange.AutoDeleted to %t: %w", !config.Exchange.AutoDeleted, err)
	}
	return declareError(topic, err)
}

// BuildTopology is what each subscription calls when it begins, and after a connection or
// queue was lost. The one of the first shard declares everything, and binds the group to
// the topic last: no message finds a ring that is not complete. The others repair their
// own queue.
func (t hashTopology) BuildTopology(ch *amqp.Channel, queue, topic string, config stock.Config, _ watermill.LoggerAdapter) error {
	g := t.group(topic)
	if queue == g.exchange() {
		return errors.New("amqpshard: a configuration of ConsistentHash has several queues for a topic: " +
			"use amqpshard.NewConsistentHashSubscriber in place of amqp.NewSubscriber")
	}
	// The alternate exchange does not exist. It is the one argument of an exchange
	// that the broker compares, so it refuses another number of shards.
	err := ch.ExchangeDeclare(g.exchange(), "x-consistent-hash", true, false, false, false, amqp.Table{
		"alternate-exchange": fmt.Sprintf("%s has %d shards", g.exchange(), g.shards), "hash-header": ordering.PartitionKeyMetadata,
	})
	switch {
	case isRefused(err, amqp.PreconditionFailed, " shards'"):
		return fmt.Errorf("%w: %w", ordering.ErrShards, err)
	case isRefused(err, amqp.CommandInvalid, "unknown exchange type"):
		return fmt.Errorf("amqpshard: run `rabbitmq-plugins enable rabbitmq_consistent_hash_exchange` on every node of the broker: %w", err)
	case err != nil:
		return declareError(g.exchange(), err)
	}
	first := queue == g.queue(0)
	for shard := range g.shards {
		name := g.queue(shard)
		if !first && name != queue {
			continue
		}
		if _, err := ch.QueueDeclare(name, true, false, false, false, config.Queue.Arguments); err != nil {
			return declareError(name, err)
		}
		if err := ch.QueueBind(name, "1", g.exchange(), false, nil); err != nil { // the key is the weight
			return bindError(g.exchange(), name, err)
		}
	}
	if !first {
		return nil
	}
	if err := t.declareTopic(ch, topic, config); err != nil {
		return err
	}
	return bindError(topic, g.exchange(), ch.ExchangeBind(g.exchange(), "", topic, false, nil))
}

// NewConsistentHashSubscriber returns a subscriber that reads all shards of a topic. Each shard is
// a subscription of watermill-amqp, which delivers the next message when the last one
// was acked or nacked. Several instances may subscribe in one group: the broker
// chooses one of them for each shard, mostly the first, and the others stand by.
//
// Handlers that read the same topic need a group each, or one of them gets nothing.
//
// The subscriber is also a [message.SubscribeInitializer]: SubscribeInitialize declares
// a topic for the group without reading it, such as the topic of a poison queue.
//
// It returns [ordering.ErrInvalidOption] if config is not one of [ConsistentHash].
func NewConsistentHashSubscriber(config stock.Config, logger watermill.LoggerAdapter) (message.Subscriber, error) {
	topology, ok := config.TopologyBuilder.(hashTopology)
	if !ok {
		return nil, fmt.Errorf("%w: TopologyBuilder is not the one of ConsistentHash", ordering.ErrInvalidOption)
	}
	if topology.name == "" || topology.shards < 1 {
		return nil, invalidOption("ConsistentHash has group %q and %d shards, it needs a name and one shard", topology.name, topology.shards)
	}
	if logger == nil {
		logger = watermill.NopLogger{}
	}
	conn, err := stock.NewConnection(config.Connection, logger)
	if err != nil {
		return nil, err
	}
	s := &shardsSubscriber{conn: conn}
	s.closing, s.close = context.WithCancel(context.Background())
	for shard := range topology.shards {
		config.Queue.GenerateName = func(topic string) string { return topology.group(topic).queue(shard) }
		subscriber, err := stock.NewSubscriberWithConnection(config, logger, conn)
		if err != nil {
			return nil, errors.Join(err, conn.Close())
		}
		s.shards = append(s.shards, subscriber)
	}
	return s, nil
}

// shardsSubscriber merges the subscriptions of all shards.
type shardsSubscriber struct {
	conn    *stock.ConnectionWrapper
	shards  []*stock.Subscriber
	closing context.Context
	close   context.CancelFunc // ends closing
}

func (s *shardsSubscriber) SubscribeInitialize(topic string) error {
	return s.shards[0].SubscribeInitialize(topic)
}

func (s *shardsSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(s.closing, cancel)
	out := make(chan *message.Message)
	var open sync.WaitGroup
	for _, shard := range s.shards {
		messages, err := shard.Subscribe(ctx, topic)
		if err != nil {
			cancel()
			open.Wait()
			return nil, err
		}
		open.Go(func() {
			for msg := range messages {
				select {
				case out <- msg:
				case <-msg.Context().Done(): // the subscription ends, and nobody may read out
					msg.Nack()
				}
			}
		})
	}
	go func() {
		open.Wait()
		cancel()
		close(out)
	}()
	return out, nil
}

// Close ends all subscriptions, and then the connection. While the broker is away,
// watermill-amqp's own Close waits for it, unless the context of Subscribe ends.
func (s *shardsSubscriber) Close() error {
	s.close()
	var closing sync.WaitGroup
	for _, shard := range s.shards {
		closing.Go(func() { _ = shard.Close() }) // it returns nil
	}
	closing.Wait()
	return s.conn.Close()
}
