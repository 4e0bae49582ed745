package routerbind

import (
	"fmt"
	"iter"
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
)

// maxPublisherDepth ends the search in a publisher that refers to itself.
const maxPublisherDepth = 64

// Publishers yields publisher and then each publisher that it decorates, outermost first. Watermill's decorators have
// no Unwrap method, so a decorator is any struct with a field of type message.Publisher, exported or not.
func Publishers(publisher message.Publisher) iter.Seq[message.Publisher] {
	return func(yield func(message.Publisher) bool) {
		current := publisher
		for range maxPublisherDepth {
			if current == nil || !yield(current) {
				return
			}
			current = unwrapPublisher(current)
		}
	}
}

// PublisherNames returns what the Router would call each of [Publishers].
func PublisherNames(publisher message.Publisher) (names []string) {
	for layer := range Publishers(publisher) {
		name := strings.TrimLeft(fmt.Sprintf("%T", layer), "*")
		if named, ok := layer.(fmt.Stringer); ok {
			name = named.String()
		}
		names = append(names, name)
	}
	return names
}

func unwrapPublisher(publisher message.Publisher) message.Publisher {
	value := reflect.ValueOf(publisher)
	if value.Kind() == reflect.Struct {
		// The fields of a struct inside an interface are not addressable, but those of a copy are.
		addressable := reflect.New(value.Type())
		addressable.Elem().Set(value)
		value = addressable
	}
	value = reflect.Indirect(value)
	if value.Kind() != reflect.Struct {
		return nil
	}
	for i := range value.NumField() {
		field := value.Field(i)
		if field.Type() == reflect.TypeFor[message.Publisher]() {
			return *(*message.Publisher)(field.Addr().UnsafePointer())
		}
	}
	return nil
}

// DelaysMessages reports whether pub, or one that it decorates, delivers to a broker that holds delayed messages back
// itself: watermill-sql's delayed publishers, and watermill-amqp on an exchange of RabbitMQ's delayed message plugin.
func DelaysMessages(pub message.Publisher) bool {
	setsDelay := false
	for layer := range Publishers(pub) {
		value := concreteValue(reflect.ValueOf(layer))
		if value.Kind() != reflect.Struct {
			continue
		}
		setsDelay = setsDelay || isDelayPublisher(value)
		if strings.HasPrefix(value.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-sql") {
			schema := nestedField(value, "config", "SchemaAdapter")
			return setsDelay && schema.IsValid() && !strings.HasPrefix(schema.Type().Name(), "Default")
		}
		exchange := nestedField(value, "config", "Exchange", "Type")
		if exchange.Kind() == reflect.String && exchange.String() == "x-delayed-message" {
			return true
		}
	}
	return false
}

// DelayConfig returns the configuration of the outermost delay.NewPublisher in pub, or the zero value.
func DelayConfig(pub message.Publisher) delay.PublisherConfig {
	for layer := range Publishers(pub) {
		value := concreteValue(reflect.ValueOf(layer))
		if value.Kind() != reflect.Struct || !isDelayPublisher(value) {
			continue
		}
		config := value.FieldByName("config")
		if config.CanAddr() && config.Type() == reflect.TypeFor[delay.PublisherConfig]() {
			return *(*delay.PublisherConfig)(config.Addr().UnsafePointer())
		}
	}
	return delay.PublisherConfig{}
}

func isDelayPublisher(value reflect.Value) bool {
	return value.Type().PkgPath() == reflect.TypeFor[delay.Delay]().PkgPath()
}
