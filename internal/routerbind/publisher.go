package routerbind

import (
	"iter"
	"reflect"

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
