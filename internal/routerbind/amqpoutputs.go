package routerbind

import (
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// shardingPublisher is the type that amqpshard.NewWatermillPublisher returns.
const shardingPublisher = "amqpshard.WatermillPublisher"

const (
	lossUnrouted = "watermill-amqp's publisher reports success for an output whose queue does not exist yet, so the " +
		"outbox would delete that output: use amqpshard.NewWatermillPublisher(config, key, logger), without " +
		"Publish.Transactional, and for watermill-amqp v3 with amqpv3.Convert(config). The key function returns an " +
		"output's entity, or is deduplicator.FromUUID() if outputs need no order. " + mayDropUnrouted
	lossUnroutedTx = "an AMQP transaction succeeds for an output whose queue does not exist yet, so the outbox would " +
		"delete that output: unset Publish.Transactional. " + mayDropUnrouted
	mayDropUnrouted = "If the queues always exist, or such outputs may be dropped, unset Queue.Durable in a " +
		"copy of the config that only the publisher gets"
)

// UnroutedOutputs explains why an outbox would lose the outputs for a queue that is missing, with the remedy, if pub sends
// to durable queues through RabbitMQ's default exchange and cannot tell whether a queue has taken a message. Otherwise it
// returns "". topic is that of all outputs, or "" if it is unknown.
//
// A named exchange is accepted, because an event need not have a reader. So are queues that are not durable, which may
// be gone with their readers. amqpshard's publisher makes the same distinction for each message.
func UnroutedOutputs(pub message.Publisher, topic string) string {
	for layer := range layers(pub, decorated[message.Publisher]) {
		isOurs := layer.Type().String() == shardingPublisher
		if !isOurs && !strings.HasPrefix(layer.Type().PkgPath(), amqpModule) {
			continue
		}
		config := nestedField(layer, "config")
		needsQueue := isTrue(nestedField(config, "Queue", "Durable")) && usesDefaultExchange(config, topic)
		switch {
		case needsQueue && !isOurs:
			return lossUnrouted
		case needsQueue && isTrue(nestedField(config, "Publish", "Transactional")):
			return lossUnroutedTx
		}
		return ""
	}
	return ""
}

// usesDefaultExchange reports whether a config sends the messages of topic to the default exchange.
//
// If the topic is unknown, it tries a made-up one. A function that looks topics up may return "" or panic for that one,
// although every real topic has an exchange. So the config must also lack the type with which to declare an exchange.
func usesDefaultExchange(config reflect.Value, topic string) bool {
	if topic == "" {
		if nestedField(config, "Exchange", "Type").String() != "" {
			return false
		}
		topic = "outbox"
	}
	defer func() { _ = recover() }()
	return generate(nestedField(config, "Exchange", "GenerateName"), topic) == ""
}
