package outbox

import (
	"reflect"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// acceptedPart returns, for each message of a failed call, whether the broker is known to have it all the same.
func acceptedPart(publisher message.Publisher, messages []*message.Message, err error) []bool {
	named := errs.NamedByPublishError(err)
	if len(named) == 0 || !passesCallsOn(publisher) {
		return nil
	}
	matched := map[string]bool{}
	for _, uuid := range named {
		matched[uuid] = false
	}
	accepted := make([]bool, len(messages))
	for i, msg := range messages {
		if _, isNamed := matched[msg.UUID]; isNamed {
			matched[msg.UUID] = true
		} else {
			accepted[i] = true
		}
	}
	for _, inCall := range matched {
		if !inCall { // The error is about other messages, such as a forwarder's envelopes.
			return nil
		}
	}
	return accepted
}

// passesCallsOn reports whether an ordering.PublishError of publisher is about the whole call. An application's
// decorator may publish one by one, or to two topics, and return at the first error. The messages that this error does
// not name were then never sent.
func passesCallsOn(publisher message.Publisher) bool {
	for layer := range routerbind.Publishers(publisher) {
		if kind := reflect.TypeOf(layer); !isKnownPublisher(kind) && mayDelegate(kind, 0) {
			return false
		}
	}
	return true
}

// isKnownPublisher reports whether a type belongs to Watermill's core or to this library.
func isKnownPublisher(publisher reflect.Type) bool {
	if publisher.Kind() == reflect.Pointer {
		publisher = publisher.Elem()
	}
	module := strings.TrimSuffix(reflect.TypeFor[Outbox]().PkgPath(), "internal/outbox")
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(publisher.PkgPath(), prefix) }
	known := []string{"github.com/ThreeDotsLabs/watermill/", module + "ordering", module + "internal/"}
	return slices.ContainsFunc(known, hasPrefix) && !strings.HasSuffix(publisher.PkgPath(), "_test")
}

// mayDelegate reports whether a type contains another publisher, or a function that takes several messages.
func mayDelegate(t reflect.Type, depth int) bool {
	const maxDepth = 5
	if depth > maxDepth {
		return false
	}
	if _, publishes := t.MethodByName("Publish"); publishes && depth > 0 {
		return true
	}
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		if depth == 0 && t.Kind() == reflect.Pointer {
			return mayDelegate(t.Elem(), 0)
		}
		return mayDelegate(t.Elem(), depth+1)
	case reflect.Struct:
		for field := range t.Fields() {
			if mayDelegate(field.Type, depth+1) {
				return true
			}
		}
	case reflect.Func:
		return slices.Contains(slices.Collect(t.Ins()), reflect.TypeFor[[]*message.Message]())
	default:
	}
	return false
}
