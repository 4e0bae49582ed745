package prefetch

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/drain"
)

const (
	// Window is how many messages of a shard a [Reader] has by default before the first is acknowledged.
	Window = 100

	// DefaultBytes limits the read-ahead of a shard on brokers that can limit it in bytes.
	DefaultBytes = 4 << 20

	// While a nacked message waits, its shard waits: short, but no spin.
	nackPause = 100 * time.Millisecond

	// A message comes again when its handler ignores the end of its context for so long. A [Reader]
	// has given up the handler by then, and keeps the message elsewhere.
	overtime = 30 * time.Second
)

// Queue hands out the messages of one shard, in order. T is what the broker's client reads.
type Queue[T any] struct {
	Subscription

	// ShardID, if positive, is the ID of the queue's shards. A subscriber that takes turns sets it, so that the reader
	// does not treat every turn as a takeover.
	ShardID uint64

	Over    <-chan struct{} // closed when another instance can have the shard as soon as the reader has none of its messages; may be nil
	message func(T) *message.Message
	acked   func(T)

	// Modified is for subscribers whose messages share their payload with a T. If it reports a change after a nack, Run
	// returns, and the subscriber must get the messages from the broker again. It may be nil.
	Modified func(T) bool

	// Context adds a T's values to the context of its message. It may be nil.
	Context func(context.Context, T) context.Context

	// NackPause is the delay before a nacked message is redelivered: 100 ms if 0, and none if negative.
	NackPause time.Duration

	mu    sync.Mutex // guards added
	added []T
	more  chan struct{} // closed by End

	waiting []T // not acknowledged
	ended   bool
}

// NewQueue returns a queue that calls message for each delivery, and acked for what is
// acknowledged, in order.
func NewQueue[T any](s Subscription, message func(T) *message.Message, acked func(T)) *Queue[T] {
	return &Queue[T]{Subscription: s, message: message, acked: acked, more: make(chan struct{}, 1)}
}

// Add never blocks.
func (q *Queue[T]) Add(read ...T) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.added = append(q.added, read...)
	select {
	case q.more <- struct{}{}:
	default:
	}
}

// End says that nothing is added any more.
func (q *Queue[T]) End() { close(q.more) }

// Run returns when all is acknowledged after End, or when release is closed and what was handed
// out is settled, or between two messages after Over, or at once when ctx ends.
func (q *Queue[T]) Run(ctx context.Context, release <-chan struct{}) {
	for q.run(ctx, release) {
		select {
		case <-time.After(cmp.Or(q.NackPause, nackPause)):
			if q.Modified != nil && slices.ContainsFunc(q.waiting, q.Modified) {
				return
			}
		case <-release:
			return
		case <-ctx.Done():
			return
		}
	}
}

// handed is a message that the reader has.
type handed struct {
	*message.Message
	end context.CancelCauseFunc
}

// run is the life of one [Shard]. It reports whether what was not acknowledged is to come again.
func (q *Queue[T]) run(ctx context.Context, release <-chan struct{}) (again bool) {
	ctx, end := context.WithCancel(ctx)
	defer end()
	shard, window := NewShard(), 1
	if q.ShardID > 0 {
		shard.id = q.ShardID
	}
	if q.Reader != nil {
		window, ctx = q.Reader.Window(), shard.Context(ctx)
	}
	followed := context.WithValue(ctx, followedKey{}, true)
	var out []handed // the first ones of waiting
	var next handed  // comes after them
	limit := time.NewTimer(q.Timeout)
	defer limit.Stop()
	for late := false; !q.ended || len(q.waiting) > 0; {
		more := q.more
		if q.ended {
			more = nil
		}
		var acked, nacked <-chan struct{}
		over := q.Over
		if len(out) > 0 {
			acked, nacked, over = out[0].Acked(), out[0].Nacked(), nil
		}
		var to chan<- *message.Message
		if left := min(window, len(q.waiting)) - len(out); left > 0 {
			switch to = q.Messages; {
			case next.Message != nil:
			case left > 1:
				next = q.next(followed, q.waiting[len(out)])
			default:
				next = q.next(ctx, q.waiting[len(out)])
			}
			if len(out) > 0 { // the window fills without the large select, which costs more than a message
				select {
				case to <- next.Message:
					out, next = append(out, next), handed{}
					continue
				default:
				}
			}
		}
		select {
		case _, open := <-more:
			q.ended = !open
			q.mu.Lock()
			q.waiting, q.added = append(q.waiting, q.added...), nil
			q.mu.Unlock()
		case to <- next.Message:
			if out = append(out, next); len(out) == 1 {
				limit.Reset(q.Timeout)
			}
			next = handed{}
		case <-acked:
			for len(out) > 0 && drain.IsClosed(out[0].Acked()) { // several often come together
				q.done(out[0])
				clear(out[:1])
				out, late = out[1:], false
			}
			limit.Reset(q.Timeout)
		case <-limit.C:
			switch {
			case len(out) == 0:
			case late: // it does not even notice the end of its context
				shard.Release()
				return true
			default:
				q.Logger.Error("Message takes too long: its context ends", ErrTimeout,
					watermill.LogFields{"message_uuid": out[0].UUID, "timeout": q.Timeout.String()})
				out[0].end(ErrTimeout)
				late = true
				limit.Reset(overtime)
			}
		case <-nacked:
			q.settle(ctx, shard, out)
			return true
		case <-release:
			q.settle(ctx, shard, out)
			return false
		case <-over:
			return false
		case <-ctx.Done():
			shard.Release()
			return false
		}
	}
	return false
}

func (q *Queue[T]) next(ctx context.Context, read T) handed {
	msg := q.message(read)
	if q.Context != nil {
		ctx = q.Context(ctx, read)
	}
	ctx, end := context.WithCancelCause(ctx)
	msg.SetContext(ctx)
	return handed{msg, end}
}

// done takes the acknowledgement of the first message that waits.
func (q *Queue[T]) done(h handed) {
	q.acked(q.waiting[0])
	clear(q.waiting[:1]) // The backing array would keep the payload alive.
	q.waiting = q.waiting[1:]
	h.end(nil)
}

// settle asks for the shard and waits for what the reader has begun.
func (q *Queue[T]) settle(ctx context.Context, shard *Shard, out []handed) {
	shard.Release()
	ctx, cancel := context.WithTimeout(ctx, q.Patience)
	defer cancel()
	all := true // before this one are acknowledged
	for _, h := range out {
		select {
		case <-h.Acked():
			if all {
				q.done(h)
			} else {
				h.end(nil) // It will be redelivered, but a shutdown must not wait for its ack to be taken.
			}
		case <-h.Nacked():
			all = false
		case <-ctx.Done():
			return
		}
	}
}
