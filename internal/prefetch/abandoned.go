package prefetch

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// abandoned remembers the messages whose handlers were still running when their shard was lost or given up.
//
// Cancelling a context does not stop a handler. If the shard came back and its first message were delivered again at
// once, the two calls would overlap, and the older one could write last. A [Reader] prevents that by itself, so only
// subscriptions without one record anything here.
type abandoned struct {
	mu      sync.Mutex
	byShard map[int][]*message.Message
}

func (a *abandoned) add(shard int, msg *message.Message) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.byShard == nil {
		a.byShard = map[int][]*message.Message{}
	}
	a.byShard[shard] = append(a.byShard[shard], msg)
}

// running returns the abandoned messages of a shard that are neither acked nor nacked.
func (a *abandoned) running(shard int) []*message.Message {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.byShard[shard]) > 0 {
		a.byShard[shard] = slices.DeleteFunc(a.byShard[shard], isSettled)
	}
	return slices.Clone(a.byShard[shard])
}

func isSettled(msg *message.Message) bool {
	return async.IsClosed(msg.Acked()) || async.IsClosed(msg.Nacked())
}

// awaitAbandoned waits for the handlers that earlier queues of the shard have left running. It returns false if this
// queue is given up first.
func (q *Queue[T]) awaitAbandoned(ctx context.Context, release <-chan struct{}) bool {
	for _, msg := range q.abandoned.running(q.Number) {
		q.Warn(fmt.Sprintf("shard %d waits for the handler of message %q, which still runs although a lost connection "+
			"or a rebalance has ended its context; handlers should return when their context ends", q.Number, msg.UUID))
		select {
		case <-msg.Acked():
			continue
		case <-msg.Nacked():
			continue
		case <-q.Over:
		case <-release:
		case <-ctx.Done():
		}
		return false
	}
	return true
}
