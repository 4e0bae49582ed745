package workload

import "strconv"

// Layout is a set of cqrs handlers, each with its own type of event.
type Layout struct {
	Kind     LayoutKind
	Handlers int
}

// LayoutKind is a row of the first table in docs/guides/many-handlers.md.
type LayoutKind string

// The kinds of layout.
const (
	EventGroup    LayoutKind = "group"  // One topic and one consumer group.
	TopicPerType  LayoutKind = "topics" // A topic and a consumer group for each handler.
	SkippingTypes LayoutKind = "types"  // One topic, and for each handler a consumer group that skips the other types.
)

// Type returns the type of a handler's events.
func (Layout) Type(handler int) string { return SaleType + strconv.Itoa(handler) }

// Topic returns the name of a handler's topic. The first handler reads base itself.
func (l Layout) Topic(base Topic, handler int) string {
	if l.Kind != TopicPerType {
		return base.Name
	}
	return Numbered(base.Name, handler)
}

// Group returns a handler's consumer group.
func (l Layout) Group(base Topic, handler int) string {
	if l.Kind == EventGroup {
		handler = 0
	}
	if base.AMQP != "" {
		return Numbered(AMQPGroup, handler)
	}
	return Numbered(base.Name, handler)
}

// Steps returns how often the service counts an event for Config.Turn: at its commit, and whenever a consumer group
// decides whether to skip it.
func (l Layout) Steps() int {
	if l.Kind == SkippingTypes {
		return 1 + l.Handlers
	}
	return 1
}
