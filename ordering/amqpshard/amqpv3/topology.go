package amqpv3

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill"
	v2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
)

var errNoTopic = errors.New("amqpv3: watermill-amqp v2's subscriber cannot use a converted config: " +
	"pass it to amqpshard.NewWatermillSubscriber")

// topology is the TopologyBuilder of a converted config, and calls the builder of the original one. amqpshard
// recognizes it by the method BuildTopologyV3, and routerbind by the names of the type and its field.
type topology struct{ original v3.Config }

// BuildTopologyV3 calls the original builder as v3's subscriber does.
func (t *topology) BuildTopologyV3(
	ch *amqp.Channel, topic, queue string, config v2.Config, logger watermill.LoggerAdapter,
) error {
	params := v3.BuildTopologyParams{Topic: topic, QueueName: queue, ExchangeName: config.Exchange.GenerateName(topic)}
	if bind := config.QueueBind.GenerateRoutingKey; bind != nil {
		params.RoutingKey = bind(topic)
	}
	return t.original.TopologyBuilder.BuildTopology(ch, params, t.withTopologyOf(config), logger)
}

// BuildTopology is what v2's own subscriber calls. It lacks the topic, from which v3 derives the binding's key.
func (*topology) BuildTopology(*amqp.Channel, string, string, v2.Config, watermill.LoggerAdapter) error {
	return errNoTopic
}

// ExchangeDeclare is what a publisher calls before it first uses a topic.
func (t *topology) ExchangeDeclare(ch *amqp.Channel, exchange string, config v2.Config) error {
	return t.original.TopologyBuilder.ExchangeDeclare(ch, exchange, t.withTopologyOf(config))
}

// withTopologyOf returns the original config with the exchange, queue and binding of a converted one. amqpshard changes
// those before it calls a builder, as when it adds the argument for a single active consumer.
func (t *topology) withTopologyOf(changed v2.Config) v3.Config {
	config := t.original
	exchange, queue, bind := &config.Exchange, &config.Queue, &config.QueueBind

	exchange.GenerateName, exchange.Type = changed.Exchange.GenerateName, changed.Exchange.Type
	exchange.Durable, exchange.AutoDeleted = changed.Exchange.Durable, changed.Exchange.AutoDeleted
	exchange.Internal, exchange.NoWait = changed.Exchange.Internal, changed.Exchange.NoWait
	exchange.Arguments = changed.Exchange.Arguments

	queue.GenerateName, queue.Durable = v3.QueueNameGenerator(changed.Queue.GenerateName), changed.Queue.Durable
	queue.AutoDelete, queue.Exclusive = changed.Queue.AutoDelete, changed.Queue.Exclusive
	queue.NoWait, queue.Arguments = changed.Queue.NoWait, changed.Queue.Arguments

	bind.GenerateRoutingKey, bind.NoWait = changed.QueueBind.GenerateRoutingKey, changed.QueueBind.NoWait
	bind.Arguments = changed.QueueBind.Arguments
	return config
}
