package envelope

import (
	"context"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// A requeued message still has some of a dead letter's fields, and so has each copy that its handler makes. Publishers
// would take such an output for a dead letter, and refuse it unless a queue stores it.

// requeued is the metadata with which a requeued message has reached its handler.
type requeued message.Metadata

type requeuedKey struct{}

// poisonTopicName matches the usual names of poison topics.
var poisonTopicName = regexp.MustCompile(`(?i)poison|dead.?letter|\bdl[qt]\b|_dl[qt]`)

// isRequeued reports whether a message with a [PoisonedReason] has certainly been requeued to where it failed. If a
// reader of the poison topic fails, its dead letter also arrives where it failed, and only the topic's name
// distinguishes that case.
func isRequeued(msg *message.Message) bool {
	topic, handler := msg.Metadata[PoisonedTopic], msg.Metadata[PoisonedHandler]
	switch ctx := msg.Context(); {
	case poisonTopicName.MatchString(message.SubscribeTopicFromCtx(ctx)):
		return false
	case topic != "":
		return topic == message.SubscribeTopicFromCtx(ctx)
	case handler != "":
		return handler == message.HandlerNameFromCtx(ctx)
	}
	return msg.Metadata[PoisonedReason] == ""
}

// CallHandler calls handler, and applies [DropInheritedPoison] to the messages that it returns.
func CallHandler(handler message.HandlerFunc, msg *message.Message) ([]*message.Message, error) {
	reason, hasReason := msg.Metadata[PoisonedReason]
	if !hasReason || !isRequeued(msg) {
		return handler(msg)
	}
	// Give the reason an address of its own, so that [IsSameString] is false for any reason that the handler writes.
	msg.Metadata[PoisonedReason] = strings.Clone(reason)
	ctx := context.WithValue(msg.Context(), requeuedKey{}, requeued(maps.Clone(msg.Metadata)))
	msg.SetContext(ctx)
	outputs, err := handler(msg)
	for _, output := range outputs {
		if output != nil && err == nil {
			DropInheritedPoison(ctx, output)
		}
	}
	return outputs, err
}

// DropInheritedPoison removes the [PoisonedFields] of an output that has copied them from a requeued message, whose
// context is ctx. An output whose reason was written anew is a dead letter, even if the text is equal.
//
// After Watermill's Requeuer, all four fields still have their values. They are not removed in a handler of a retry
// topic, where Watermill's PoisonQueue puts messages that have failed on another topic.
func DropInheritedPoison(ctx context.Context, output *message.Message) {
	reason, hasReason := output.Metadata[PoisonedReason]
	if !hasReason {
		return
	}
	input, ok := ctx.Value(requeuedKey{}).(requeued)
	differs := func(field string) bool { return output.Metadata[field] != input[field] }
	if ok && IsSameString(reason, input[PoisonedReason]) && !slices.ContainsFunc(PoisonedFields, differs) {
		output.Metadata = maps.Clone(output.Metadata) // The output may share its map with the input.
		maps.DeleteFunc(output.Metadata, func(field, _ string) bool { return slices.Contains(PoisonedFields, field) })
	}
}

// IsSameString reports whether a and b are one string in memory. A second poisoning writes the same values as the first,
// so only this shows whether a field of a requeued message has been written again.
func IsSameString(a, b string) bool {
	return a == b && (a == "" || reflect.ValueOf(a).Pointer() == reflect.ValueOf(b).Pointer())
}
