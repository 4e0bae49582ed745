package routerbind

import (
	"context"
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file finds the values that subscribers keep in a message's context under private keys.

const firstErrorStatus = 400

// HTTPStatus is a status that was given to watermill-http's SetResponseStatusCode. That function puts it into the context of
// a message, but handlers get a copy of the message that the subscriber looks at. The zero value is no status.
type HTTPStatus struct {
	key  any
	code int
}

// HTTPStatusOf returns the status that was last set on msg. The context key is private, so it is recognized by its
// package and by its value, an int.
func HTTPStatusOf(msg *message.Message) HTTPStatus {
	for current := range layers(msg.Context(), parentContext) {
		key, value := nestedField(current, "key"), nestedField(current, "val") // The fields of context.WithValue's struct.
		if key.Kind() == reflect.Struct && strings.HasPrefix(key.Type().PkgPath(), httpModule) && value.Kind() == reflect.Int {
			return HTTPStatus{key: reflect.Zero(key.Type()).Interface(), code: int(value.Int())}
		}
	}
	return HTTPStatus{}
}

// Set sets the status on msg, but a success status only if isSafe says that the message can no longer be lost. A handler
// reports success before its transaction is committed, and a sender that sees success does not send the message again.
func (s HTTPStatus) Set(msg *message.Message, isSafe bool) {
	if s.key != nil && (isSafe || s.code >= firstErrorStatus) {
		msg.SetContext(context.WithValue(msg.Context(), s.key, s.code))
	}
}

// KafkaPartitionKey returns the key under which watermill-kafka has put a message's partition into ctx, or nil if the
// message is not from there. The key is private, so it is recognized by its package and by its value, an int32. It is
// the same for all messages.
func KafkaPartitionKey(ctx context.Context) any {
	for current := range layers(ctx, parentContext) {
		key, value := nestedField(current, "key"), nestedField(current, "val") // The fields of context.WithValue's struct.
		if key.CanInt() && strings.HasPrefix(key.Type().PkgPath(), kafkaModule) && value.Kind() == reflect.Int32 {
			// Copy the key, because reflect does not allow Interface on a value from a private field.
			usable := reflect.New(key.Type()).Elem()
			usable.SetInt(key.Int())
			return usable.Interface()
		}
	}
	return nil
}

// parentContext returns the first context among the fields of a struct and of those that it embeds, or the zero Value.
func parentContext(ctx reflect.Value) reflect.Value {
	for _, field := range reflect.VisibleFields(ctx.Type()) {
		if field.Type == reflect.TypeFor[context.Context]() {
			parent, _ := ctx.FieldByIndexErr(field.Index) // A nil embedded pointer gives the zero Value.
			return concreteValue(parent)
		}
	}
	return reflect.Value{}
}
