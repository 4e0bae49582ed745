package routerbind

import (
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// CreatesExpiringTopics reports whether sub reads Kafka, and its SubscribeInitialize creates topics that are compacted or
// inherit the brokers' retention. Only the InitializeTopicDetails of a watermill-kafka config can choose a retention.
func CreatesExpiringTopics(sub message.Subscriber) bool {
	for layer := range layers(sub, decorated[message.Subscriber]) {
		if entries := nestedField(layer, "config", "InitializeTopicDetails", "ConfigEntries"); entries.Kind() == reflect.Map {
			setting := func(name string) reflect.Value { return concreteValue(entries.MapIndex(reflect.ValueOf(name))) }
			return !setting("retention.ms").IsValid() || strings.Contains(setting("cleanup.policy").String(), "compact")
		}
	}
	return SystemOf(sub) == envelope.Kafka
}
