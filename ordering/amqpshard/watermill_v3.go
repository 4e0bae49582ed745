package amqpshard

import (
	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
)

// v3Topology is the TopologyBuilder of a config from amqpv3.Convert. This package cannot name its type, or every service
// would link watermill-amqp v3.
//
// The two versions publish and reconnect alike. v3's subscriber differs in two ways, which a converted config keeps: it
// derives a binding's key from the topic instead of the queue's name, and it marks redelivered messages.
type v3Topology interface {
	BuildTopologyV3(ch *amqp.Channel, topic, queue string, config stock.Config, logger watermill.LoggerAdapter) error
}

// isFromV3 reports whether a config, with or without shards, comes from amqpv3.Convert.
func isFromV3(config stock.Config) bool {
	builder := config.TopologyBuilder
	if sharded, ok := builder.(hashTopology); ok {
		builder = sharded.base
	}
	_, isV3 := builder.(v3Topology)
	return isV3
}

// buildTopology calls the config's TopologyBuilder with the arguments of its version.
func buildTopology(ch *amqp.Channel, topic, queue string, config stock.Config, logger watermill.LoggerAdapter) error {
	if builder, isV3 := config.TopologyBuilder.(v3Topology); isV3 {
		return builder.BuildTopologyV3(ch, topic, queue, config, logger)
	}
	return config.TopologyBuilder.BuildTopology(ch, queue, config.Exchange.GenerateName(topic), config, logger)
}
