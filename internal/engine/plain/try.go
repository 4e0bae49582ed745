package plain

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// Chain is what all messages of one handler share under failure handling, which creates it.
type Chain struct {
	PoisonQueue core.PoisonQueue
	HasStore    bool
	Attempts    int

	// WarnOfLeftovers warns if the names of Watermill's middlewares include one that failure handling replaces.
	WarnOfLeftovers func(handler string, middlewares []string)

	// DropsRetries says that Watermill's Deduplicator runs within the attempts, which are refused from then on.
	// IsAfterDeduplicator says that it runs before them, and is set at the first message.
	DropsRetries        atomic.Bool
	IsAfterDeduplicator bool

	// What the handler's messages have shown of its middlewares.
	HasTransaction             atomic.Bool // One of them has reached deduplication or stale rejection.
	takesAnyOrder, hasVersions atomic.Bool

	// maxTransactions is the store's limit on open transactions. It is 0 until a transaction begins under the option
	// Concurrency.
	maxTransactions atomic.Int64
}

// Delivery is what the attempts of one message share, from its arrival until its ack or nack.
type Delivery struct {
	Chain   *Chain
	Arrived *message.Message // No later middleware sees it, so it stays as the subscriber delivered it.
	Handler string
	Place   *prefetch.Place // Nil unless one of this module's subscribers has delivered the message to this handler.

	Doubts       atomic.Int32  // The timeouts of unclear cause after which the message was tried again.
	LockWait     core.LockWait // The message's turn in the store's queue of deadlock victims.
	UnknownCalls txscope.UnknownCalls

	readEntity, readKey       atomic.Pointer[string] // The entity and key, once later middlewares have read them.
	hasPassedKey, isVersioned atomic.Bool            // How far the attempts have come.
}

// Try is one attempt of a [Delivery], and its context. The library's later middlewares leave their errors in it, because
// a middleware in between may replace the error that they return. Failure handling creates it, and judges the attempt
// by it.
//
// A middleware may split the message and run the parts at once. They share the Try, so whatever they write is atomic.
type Try struct {
	context.Context //nolint:containedctx // It is a context.
	*Delivery

	Number       int
	HasFreeRetry bool // See [Try.GetsFreeRetry].
	Ended        atomic.Bool

	TransactionErr atomic.Pointer[error] // From deduplication or stale rejection: see [Try.NoteTransaction].
	OtherErr       atomic.Pointer[error] // The first error outside the transaction: see [Common.Finish].
	ownErr         atomic.Pointer[error] // The first such error that is the message's fault: see [Try.ExplainCancellation].

	IsUnavailable atomic.Bool // The handler returned ErrUnavailable, which a timeout may replace: see [NoteHandler].
	IsConcurrent  atomic.Bool // The attempt has passed a partitioning whose option Concurrency is in effect.
	isProcessed   atomic.Bool // The attempt's transaction has committed the handler's effects.

	Logged atomic.Pointer[watermill.LogFields] // Nil unless a later middleware has logged the failure.
}

type tryKey struct{}

// Value implements [context.Context].
func (t *Try) Value(key any) any {
	switch key.(type) {
	case tryKey:
		return t
	case txscope.UnknownCallsKey:
		return &t.UnknownCalls
	}
	return t.Context.Value(key)
}

// TryOf returns the running attempt, or nil outside failure handling. It compares the handler's name, because
// GoChannel can hand the context on to another handler.
func TryOf(ctx context.Context) *Try {
	if t, ok := ctx.Value(tryKey{}).(*Try); ok && t.Handler == message.HandlerNameFromCtx(ctx) && !t.Ended.Load() {
		return t
	}
	return nil
}

// Attempt is middleware.Attempt under failure handling, and otherwise 0.
func Attempt(ctx context.Context) int {
	if t := TryOf(ctx); t != nil {
		return t.Number
	}
	return 0
}

// IsAcked reports whether msg has an ack that its subscriber passes on to the broker. Under failure handling, msg is
// a copy whose ack never reaches the broker.
func IsAcked(msg *message.Message) bool {
	return async.IsClosed(msg.Acked()) && TryOf(msg.Context()) == nil
}

// NoteTransaction records how a transaction has ended. A nil Try ignores it.
func (t *Try) NoteTransaction(status executor.Status, err error) {
	if t != nil {
		t.isProcessed.Store(status == executor.Processed)
		t.Chain.HasTransaction.Store(true)
		t.TransactionErr.Store(&err)
	}
}

// NoteEntity records the entity that a middleware has read, unless an earlier one has. A nil Try ignores it.
func (t *Try) NoteEntity(entity string) {
	if t != nil && entity != "" && t.readEntity.CompareAndSwap(nil, new(entity)) {
		t.Place.SetEntity(t.readEntity.Load())
	}
}

// NoteKey records the message's key for the log.
func (d *Delivery) NoteKey(key string) { d.readKey.Store(&key) }

// Entity returns "" if nobody has read the message's entity, and it has no partition key.
func (d *Delivery) Entity() string {
	return cmp.Or(*cmp.Or(d.readEntity.Load(), new("")), d.Place.Entity(), d.Arrived.Metadata[envelope.PartitionKey])
}

// Fields returns the log fields that name the message.
func (d *Delivery) Fields() watermill.LogFields {
	return watermill.LogFields{
		"handler": d.Handler, "topic": message.SubscribeTopicFromCtx(d.Arrived.Context()),
		"message_uuid": text.ID(d.Arrived.UUID), "entity": text.ID(d.Entity()), "key": text.ID(*cmp.Or(d.readKey.Load(), new(""))),
	}
}

// NoteHandler records that the user's code has returned ErrUnavailable after its context ended. A timeout may replace
// that error, but the message must still wait. That does not hold for a part that another part's failure has cancelled.
func NoteHandler(ctx context.Context, err error) {
	if err == nil || ctx.Err() == nil {
		return
	}
	if t := TryOf(ctx); t != nil && errors.Is(err, core.ErrUnavailable) {
		if isCancelledPart := t.ownErr.Load() != nil && !executor.TimedOut(ctx); !isCancelledPart {
			t.IsUnavailable.Store(true)
		}
	}
}

// LeavesUnknownCall reports whether this failed attempt is the message's last, and the ledger does not know whether one
// of its external calls took place. The Try may be nil. Only logs and metrics depend on the result.
func (t *Try) LeavesUnknownCall(err error) bool {
	if t == nil || !IsPoison(err) || t.IsUnavailable.Load() {
		return false
	}
	isLast := t.Number >= t.Chain.Attempts || IsPermanent(err) || executor.TimedOut(t)
	return isLast && len(t.UnknownCalls.Keys()) > 0
}

// NoteLogged gives the fields of a failure's log line the attempt's number, and keeps them for "Message poisoned". A nil
// Try ignores it.
func (t *Try) NoteLogged(fields watermill.LogFields) {
	if t != nil {
		fields["attempt"] = t.Number
		t.Logged.Store(&fields)
	}
}

// ExplainCancellation replaces a cancellation by the failure that has caused it. A middleware may split a message, and
// cancel the other parts when one fails, as errgroup does. Taken for a shutdown, that would make a bad message wait for ever.
//
// An error that also reports an outage stays, because the middleware may have skipped the bad part and cancelled for the outage.
func (t *Try) ExplainCancellation(err error) (isReplaced bool, _ error) {
	own := t.ownErr.Load()
	if own != nil && errors.Is(err, context.Canceled) && !IsPoison(err) && !errors.Is(err, core.ErrUnavailable) {
		return true, *own
	}
	return false, err
}

// GetsFreeRetry reports whether the attempt is repeated without counting, and without a retry slot. A message whose parent
// row is missing gets one round of such retries. The parent's own message may be retrying too, and would otherwise queue for
// a slot while its children use up their attempts. The Try may be nil.
//
// A message with a deadline gets none, because it could expire before any attempt counts.
func (t *Try) GetsFreeRetry(err error) bool {
	if t == nil || !t.HasFreeRetry || !t.IsConcurrent.Load() || HasDeadline(t) || t.Err() != nil {
		return false
	}
	return sqldb.MissingParent(err) && !IsPermanent(err) && !core.HasRetryMark(err)
}

// FitPlacesTo gives the handler no more places than its store has transactions. Further attempts would use up their
// timeouts while they wait for one. A nil Try ignores it.
func (t *Try) FitPlacesTo(store *core.Store, check func(wanted int)) {
	if t == nil || !t.IsConcurrent.Load() {
		return
	}
	limit := store.MaxTransactions()
	wanted := t.Place.Cap(limit)
	isNew := t.Chain.maxTransactions.Swap(int64(limit)) != int64(limit)
	if isNew && store.Database().Dialect != sqldb.SQLite {
		check(wanted)
	}
}

// IsCompleted reports whether a successful attempt counts towards a permit, which it does if it has run the handler
// under Concurrency. A duplicate, a stale event or a message that was filtered before the transaction does not show that
// the handler's dependencies work.
func (t *Try) IsCompleted() bool {
	return t.IsConcurrent.Load() && (t.isProcessed.Load() || t.Chain.maxTransactions.Load() == 0)
}

// NoteUnguarded records that an attempt has succeeded without deduplication or stale rejection. isCertain says that the
// handler has neither; otherwise a filter may have dropped the message before it reached them. A nil Try ignores the
// call.
func (t *Try) NoteUnguarded(isCertain bool) {
	switch {
	case t == nil:
	case isCertain, !t.Chain.HasStore:
		t.Place.NoteGuard(prefetch.GuardAbsent)
	default:
		t.Place.NoteGuard(prefetch.GuardUnseen)
	}
}

// Await waits for an event between two attempts at the message with ctx, whose HandlerTimeout then starts anew. It also
// returns as soon as it gets a permit, the context ends, the subscriber closes, or the shard is given up.
func Await[E time.Time | struct{}](ctx context.Context, event <-chan E, permits <-chan struct{}) (hasPermit bool) {
	prefetch.SetWaiting(ctx, true)
	defer prefetch.SetWaiting(ctx, false)
	select {
	case <-permits:
		return true
	case <-event:
	case <-ctx.Done():
	case <-prefetch.Releasing(ctx):
	}
	return false
}

// HasDeadline reports whether ctx has a deadline.
func HasDeadline(ctx context.Context) bool {
	_, has := ctx.Deadline()
	return has
}
