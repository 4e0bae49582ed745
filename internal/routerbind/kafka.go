package routerbind

import (
	"context"
	"reflect"
	"strings"
)

const (
	kafkaModule = "github.com/ThreeDotsLabs/watermill-kafka/"

	maxContextDepth = 256 // also ends the search in a cycle of contexts
)

// KafkaPartitionKey returns the key under which watermill-kafka has put a message's partition into ctx, or nil if the
// message is not from there. The key is private, so it is recognized by its package and by its value, an int32. It is
// the same for all messages.
func KafkaPartitionKey(ctx context.Context) any {
	current := concreteValue(reflect.ValueOf(ctx))
	for range maxContextDepth {
		if current.Kind() != reflect.Struct {
			break
		}
		key, value := nestedField(current, "key"), nestedField(current, "val") // as context.WithValue names them
		if key.CanInt() && strings.HasPrefix(key.Type().PkgPath(), kafkaModule) && value.Kind() == reflect.Int32 {
			usable := reflect.New(key.Type()).Elem() // A value from a private field cannot become an interface.
			usable.SetInt(key.Int())
			return usable.Interface()
		}
		current = parentContext(current)
	}
	return nil
}

// parentContext returns the first context among the fields of a struct and of those that it embeds, or the zero Value.
func parentContext(ctx reflect.Value) reflect.Value {
	for _, field := range reflect.VisibleFields(ctx.Type()) {
		if field.Type == reflect.TypeFor[context.Context]() {
			parent, _ := ctx.FieldByIndexErr(field.Index) // It is the zero Value behind a nil pointer.
			return concreteValue(parent)
		}
	}
	return reflect.Value{}
}
