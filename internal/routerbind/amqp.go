package routerbind

import (
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

const (
	amqpModule = "github.com/ThreeDotsLabs/watermill-amqp/"

	warnNoConfirms = "the handler's watermill-amqp publisher does not wait for the broker, so a lost connection " +
		"loses the messages that the handler returns: set Publish.ConfirmDelivery in its config"
)

// amqpTraits takes a queue to be shared only if the config shows it. A custom topology builder may declare a single
// active consumer itself, and an auto-delete queue usually belongs to one instance.
func amqpTraits(sub reflect.Value) Traits {
	config := nestedField(sub, "config")
	builder, arguments := nestedField(config, "TopologyBuilder"), nestedField(config, "Queue", "Arguments")
	if !builder.IsValid() || !strings.HasPrefix(builder.Type().PkgPath(), amqpModule) || arguments.Kind() != reflect.Map {
		return Traits{}
	}
	hasOneConsumer := isTrue(concreteValue(arguments.MapIndex(reflect.ValueOf("x-single-active-consumer")))) ||
		isTrue(nestedField(config, "Consume", "Exclusive")) ||
		isTrue(nestedField(config, "Queue", "Exclusive")) || isTrue(nestedField(config, "Queue", "AutoDelete"))
	return Traits{SharedQueue: !hasOneConsumer}
}

// PublisherWarnings names the settings under which pub, or the publisher that it decorates, loses messages.
func PublisherWarnings(pub message.Publisher) []string {
	current := concreteValue(reflect.ValueOf(pub))
	for range maxDecorators {
		if current.Kind() != reflect.Struct {
			break
		}
		if strings.HasPrefix(current.Type().PkgPath(), amqpModule) {
			settings := nestedField(current, "config", "Publish")
			waits := isTrue(nestedField(settings, "ConfirmDelivery")) || isTrue(nestedField(settings, "Transactional"))
			if settings.IsValid() && !waits {
				return []string{warnNoConfirms}
			}
			break
		}
		current = decorated[message.Publisher](current)
	}
	return nil
}

func isTrue(value reflect.Value) bool { return value.Kind() == reflect.Bool && value.Bool() }
