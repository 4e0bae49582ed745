package routerbind

import (
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
)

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
