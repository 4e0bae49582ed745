// Package amqpv3 lets a service on watermill-amqp v3 pass its configs to package amqpshard: see [Convert].
//
// It is a package of its own so that a service on watermill-amqp v2 does not link v3.
package amqpv3

import (
	v2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
)

// Convert returns a config of watermill-amqp v3 in the form that amqpshard's NewWatermillPublisher,
// NewWatermillSubscriber and WithConsistentHash take. Set all fields first, and convert last:
//
//	config := amqp.NewDurablePubSubConfig(url, amqp.GenerateQueueNameTopicNameWithSuffix("stock"))
//	subscriber, err := amqpshard.NewWatermillSubscriber(amqpv3.Convert(config), amqpshard.WatermillOptions{}, logger)
//
// Each field keeps the meaning that it has in v3. QueueBind.GenerateRoutingKey gets the topic, and the TopologyBuilder
// gets v3's parameters and config. A nil TopologyBuilder stands for v3's default one. amqp.IsMessageRedelivered works on
// the subscriber's messages. amqpshard's constructors validate the config.
//
// The result has v2's type, so go.mod lists v2 as an indirect dependency. Pass the result only to amqpshard, and not to
// v2's own subscriber, whose Subscribe would fail.
func Convert(config v3.Config) v2.Config {
	if config.TopologyBuilder == nil {
		config.TopologyBuilder = &v3.DefaultTopologyBuilder{}
	}
	// The fields are copied by name, because a conversion of the structs would stop compiling when a service upgrades to
	// a release of v3 that has one more field.
	exchange, queue, bind := config.Exchange, config.Queue, config.QueueBind
	publish, consume := config.Publish, config.Consume
	return v2.Config{
		Connection: convertConnection(config.Connection),
		Marshaler:  config.Marshaler,
		Exchange: v2.ExchangeConfig{
			GenerateName: exchange.GenerateName, Type: exchange.Type, Durable: exchange.Durable,
			AutoDeleted: exchange.AutoDeleted, Internal: exchange.Internal, NoWait: exchange.NoWait,
			Arguments: exchange.Arguments,
		},
		Queue: v2.QueueConfig{
			GenerateName: v2.QueueNameGenerator(queue.GenerateName), Durable: queue.Durable, AutoDelete: queue.AutoDelete,
			Exclusive: queue.Exclusive, NoWait: queue.NoWait, Arguments: queue.Arguments,
		},
		QueueBind: v2.QueueBindConfig{
			GenerateRoutingKey: bind.GenerateRoutingKey, NoWait: bind.NoWait, Arguments: bind.Arguments,
		},
		Publish: v2.PublishConfig{
			GenerateRoutingKey: publish.GenerateRoutingKey, Mandatory: publish.Mandatory, Immediate: publish.Immediate,
			Transactional: publish.Transactional, ChannelPoolSize: publish.ChannelPoolSize,
			ConfirmDelivery: publish.ConfirmDelivery,
		},
		Consume: v2.ConsumeConfig{
			NoRequeueOnNack: consume.NoRequeueOnNack, Consumer: consume.Consumer, Exclusive: consume.Exclusive,
			NoLocal: consume.NoLocal, NoWait: consume.NoWait, Arguments: consume.Arguments,
			Qos: v2.QosConfig{
				PrefetchCount: consume.Qos.PrefetchCount, PrefetchSize: consume.Qos.PrefetchSize, Global: consume.Qos.Global,
			},
		},
		TopologyBuilder: &topology{original: config},
	}
}

func convertConnection(given v3.ConnectionConfig) v2.ConnectionConfig {
	converted := v2.ConnectionConfig{AmqpURI: given.AmqpURI, TLSConfig: given.TLSConfig, AmqpConfig: given.AmqpConfig}
	if backoff := given.Reconnect; backoff != nil {
		converted.Reconnect = &v2.ReconnectConfig{
			BackoffInitialInterval: backoff.BackoffInitialInterval, BackoffMaxInterval: backoff.BackoffMaxInterval,
			BackoffRandomizationFactor: backoff.BackoffRandomizationFactor, BackoffMultiplier: backoff.BackoffMultiplier,
		}
	}
	return converted
}
