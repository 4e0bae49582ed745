package prefetch

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// Reader is the consumer of a subscription that keeps the order of each shard itself. It is safe for concurrent use.
type Reader struct {
	window  atomic.Int64
	expired atomic.Int64
	warn    atomic.Pointer[func(text string)]

	obstacle atomic.Pointer[Obstacle]

	supervises atomic.Bool
	inOrder    atomic.Bool
	beats      atomic.Uint64
	hasTraced  atomic.Bool // [Reader.Receive] has found the shard of a message.

	mu      sync.Mutex // guards what follows
	aside   bool
	changed chan struct{}
	shards  []*Shard // the shards that may have messages in transit, oldest first
}

type readerKey struct{}

// demand is what the caller of Subscribe asks of the subscriber. It is meant for that call alone. A handler may subscribe
// with its message's context, as Watermill's requestreply does, and nobody would keep the order of what that subscription
// prefetches. So the contexts of messages have an empty demand.
type demand struct {
	reader  *Reader
	timeout *HandlerTimeout
}

type demandKey struct{}

func demandFrom(ctx context.Context) demand {
	asked, _ := ctx.Value(demandKey{}).(demand)
	return asked
}

func withoutDemand(ctx context.Context) context.Context {
	if demandFrom(ctx) == (demand{}) {
		return ctx
	}
	return context.WithValue(ctx, demandKey{}, demand{})
}

// NewReader returns a Reader, and a context for Subscribe that announces it to the subscriber.
func NewReader(ctx context.Context) (context.Context, *Reader) {
	r := &Reader{changed: make(chan struct{})}
	asked := demandFrom(ctx)
	asked.reader = r
	return context.WithValue(context.WithValue(ctx, readerKey{}, r), demandKey{}, asked), r
}

// ReaderFrom takes the context of a subscription or of one of its messages. It returns nil if the subscription's reader
// does not keep the order itself.
func ReaderFrom(ctx context.Context) *Reader {
	r, _ := ctx.Value(readerKey{}).(*Reader)
	return r
}

// SetWindow asks for up to n unacknowledged messages per shard. Call it before Subscribe. Kafka and SQL honour it within
// their byte limit; RabbitMQ keeps its configured prefetch. The default, and the minimum, is [Window].
func (r *Reader) SetWindow(n int) { r.window.Store(int64(n)) }

// SetAcksInOrder says whether a supervising reader lets no message of a shard pass an earlier one. The subscriber then
// looks for the acks of later messages only if a subscriber decorator drops messages. Call it before Subscribe.
func (r *Reader) SetAcksInOrder(on bool) { r.inOrder.Store(on) }

// Window returns how many unacknowledged messages of a shard the reader accepts. A nil reader accepts one.
func (r *Reader) Window() int {
	if r == nil {
		return 1
	}
	return max(Window, int(r.window.Load()))
}

// OnWarning sets the function that receives the subscriber's warnings, which the subscriber also logs. Call it before
// Subscribe. The function is called from any goroutine and must not block.
func (r *Reader) OnWarning(warn func(text string)) { r.warn.Store(&warn) }

// StandAside says whether the reader is unable to work, for example because its database is unavailable. The subscriber
// then leaves its shards to other instances.
func (r *Reader) StandAside(on bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.aside != on {
		r.aside = on
		close(r.changed)
		r.changed = make(chan struct{})
	}
}

// Aside reports whether the reader stands aside, and returns a channel that is closed when that changes. A nil reader
// never stands aside.
func (r *Reader) Aside() (on bool, changed <-chan struct{}) {
	if r == nil {
		return false, nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.aside, r.changed
}

// Shard is one shard, for as long as one subscriber has it without a break.
type Shard struct {
	id       uint64
	released chan struct{}
	once     sync.Once

	reader  *Reader // nil unless [Reader.Supervise] was called
	transit transit
}

type shardKey struct{}

// NewShard returns a Shard with a new ID.
func NewShard() *Shard { return &Shard{id: shardIDs.Add(1), released: make(chan struct{})} }

var shardIDs atomic.Uint64

// ID is positive, and differs between the shards of a subscription unless [Queue.ShardID] says otherwise.
func (s *Shard) ID() uint64 { return s.id }

// Context returns the context of the shard's messages.
func (s *Shard) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, shardKey{}, s)
}

// ShardFrom returns the shard that a message belongs to, or nil if the message was not prefetched for a [Reader].
func ShardFrom(ctx context.Context) *Shard {
	s, _ := ctx.Value(shardKey{}).(*Shard)
	return s
}

type followedKey struct{}

// Followed reports whether the subscriber hands over the next message of the shard right after the one with ctx.
// A decorator on the way can still delay or drop it.
func Followed(ctx context.Context) bool { return ctx.Value(followedKey{}) != nil }

// Release asks the reader to give the shard back.
func (s *Shard) Release() { s.once.Do(func() { close(s.released) }) }

// Released is closed by [Shard.Release].
func (s *Shard) Released() <-chan struct{} { return s.released }

// ErrTimeout is the cause of a message's context when the subscriber's HandlerTimeout has passed. It counts as a failure
// of the message, unless the message was only waiting, for example for an unavailable database.
var ErrTimeout = errors.New("message was not done within HandlerTimeout")

// Obstacle says why a subscriber that could prefetch delivers only one message at a time. The warning is left to the
// reader, which knows whether its handler needs several messages at once.
type Obstacle struct {
	// Text names the queue, what it lacks, and the remedy.
	Text string

	// Shared says that the broker spreads the queue's messages over all of its consumers, in no order.
	Shared bool
}

// SetObstacle records the present obstacle, or nil for none. A nil reader ignores it.
func (r *Reader) SetObstacle(obstacle *Obstacle) {
	if r != nil {
		r.obstacle.Store(obstacle)
	}
}

// Obstacle returns what [Reader.SetObstacle] has recorded last. A nil reader has none.
func (r *Reader) Obstacle() *Obstacle {
	if r == nil {
		return nil
	}
	return r.obstacle.Load()
}

// Position says where a message of a partitioned topic was read. It travels in the context, because metadata would be
// copied to other topics.
type Position struct {
	Partition int32

	// RecordKey stands in for the partition key of a message that has none: see [OrderKey]. It may be empty.
	RecordKey []byte
}

// OrderKey returns a record key in a form that is valid as a partition key: the key itself, or its hash if it is binary
// or too long. It returns "" for a missing key.
func OrderKey(raw []byte) string {
	if key := string(raw); key == "" || envelope.CheckKey(key) == "" {
		return key
	}
	sum := sha256.Sum256(raw)
	return "sha256:" + hex.EncodeToString(sum[:])
}

type positionKey struct{}

// Context returns ctx with the position.
func (p Position) Context(ctx context.Context) context.Context {
	return &positionContext{Context: ctx, position: p}
}

// positionContext saves each message an allocation over context.WithValue.
type positionContext struct {
	context.Context //nolint:containedctx // It is a context.
	position        Position
}

func (c *positionContext) Value(key any) any {
	if _, ok := key.(positionKey); ok {
		return &c.position
	}
	return c.Context.Value(key)
}

// PositionFrom returns nil if the subscriber reports no positions.
func PositionFrom(ctx context.Context) *Position {
	p, _ := ctx.Value(positionKey{}).(*Position)
	return p
}

// HandlerTimeout receives a subscriber's time limit for handlers during Subscribe. The caller need not be a [Reader].
type HandlerTimeout struct{ value atomic.Int64 }

// Context returns a context for Subscribe.
func (t *HandlerTimeout) Context(ctx context.Context) context.Context {
	asked := demandFrom(ctx)
	asked.timeout = t
	return context.WithValue(ctx, demandKey{}, asked)
}

// Get returns 0 if the subscriber sets no limit, or is not of this module.
func (t *HandlerTimeout) Get() time.Duration { return time.Duration(t.value.Load()) }

// Warn passes a warning to the function of [Reader.OnWarning], without logging it. A nil Reader ignores it.
func (r *Reader) Warn(text string) {
	if r == nil {
		return
	}
	if warn := r.warn.Load(); warn != nil {
		(*warn)(text)
	}
}
