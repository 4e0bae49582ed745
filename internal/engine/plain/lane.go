package plain

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// Partitioner is the middleware that has made a [Lane].
type Partitioner interface {
	// AddTo adds the partitioning to a handler's first log line, and warns if the subscriber makes partitioning useless.
	AddTo(protection *executor.Protection, l *Lane)
}

// Lane is the context of a message while it holds the lock of its lane or entity. Each part of a split message has its
// own.
type Lane struct {
	context.Context //nolint:containedctx // It is a context.

	Owner    Partitioner
	Identity Identity
	Entity   Entity
	Waited   time.Duration
	released atomic.Bool

	IsConcurrent bool // The option Concurrency is set, and works.

	// HasTransaction says that the message has reached deduplication or stale rejection, which logs and reports any
	// failure.
	HasTransaction atomic.Bool

	IsExcepted atomic.Bool // The message has passed a deduplication or stale rejection that does not apply to its handler.
}

type laneKey struct{}

// Value implements [context.Context].
func (l *Lane) Value(key any) any {
	if key == (laneKey{}) {
		return l
	}
	return l.Context.Value(key)
}

// CallWhileLocked calls next with l as the message's context, and then restores the old context for a retry.
func (l *Lane) CallWhileLocked(msg *message.Message, next message.HandlerFunc) ([]*message.Message, error) {
	msg.SetContext(l)
	defer l.restore(msg)
	defer l.released.Store(true)
	return envelope.CallHandler(next, msg)
}

func (l *Lane) restore(msg *message.Message) {
	var status routerbind.HTTPStatus
	if message.SubscriberNameFromCtx(l.Context) == routerbind.HTTPSubscriber {
		status = routerbind.HTTPStatusOf(msg)
	}
	msg.SetContext(l.Context)
	status.Set(msg, true)
}

// EnclosingLane returns the lane that msg has, or nil.
func EnclosingLane(msg *message.Message) *Lane {
	l, _ := msg.Context().Value(laneKey{}).(*Lane)
	if l != nil && l.Identity == IdentityOf(msg) && !l.released.Load() {
		return l
	}
	return nil
}

// Entity is the id of a message's entity, and the function that has read it.
type Entity struct {
	ID   string
	Find func(*message.Message) (string, error)
}

// Stamp sets an output's partition key to the output's own entity, or else to the input's. An existing key is kept,
// unless it may have been copied from the input and the output is about another entity.
func (e Entity) Stamp(output, input *message.Message) {
	if output == nil {
		return
	}
	key := output.Metadata[envelope.PartitionKey]
	if key != "" && key != input.Metadata[envelope.PartitionKey] {
		return
	}
	id := e.of(output)
	if id == e.ID && key != "" {
		return
	}
	envelope.Set(output, envelope.PartitionKey, executor.PartitionKeyOf(id))
}

// of returns the entity of an output, or e's if it has none.
func (e Entity) of(output *message.Message) string { return cmp.Or(extract.Try(e.Find, output), e.ID) }
