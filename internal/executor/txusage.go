package executor

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

// callsBeforeWarning lets a handler ignore some messages before it is suspected of writing elsewhere.
const callsBeforeWarning = 20

const warnUnusedTx = "the handler has not used its transaction so far, and writes through any other connection can " +
	"be lost or doubled: write through middleware.Tx, or declare with middleware.NoDatabaseEffects that it writes nothing"

// subscriberTxError fails a handler that asks for the transaction of watermill-sql's subscriber. That one commits
// after the key. If it is rolled back, the redelivery is dropped as a duplicate and the effect is lost.
type subscriberTxError struct{}

func (subscriberTxError) Permanent() bool { return true }

func (subscriberTxError) Error() string {
	return "middleware: the handler calls watermill-sql's TxFromContext, whose transaction commits separately from " +
		"the idempotency key and can lose the effect: use middleware.Tx instead"
}

// txUsage records whether a handler has ever used its transaction.
type txUsage struct {
	used atomic.Bool // Written under mu, so that a warning cannot follow its retraction.

	mu     sync.Mutex
	calls  int
	failed bool
	warned bool
}

// watchedContext notes which transactions a handler looks up, and hides that of the subscriber.
type watchedContext struct {
	context.Context
	hidesSubscriberTx bool

	askedForTx           atomic.Bool
	askedForSubscriberTx atomic.Bool
}

func (c *watchedContext) Value(key any) any {
	switch {
	case core.IsTxKey(key):
		c.askedForTx.Store(true)
	case c.hidesSubscriberTx && routerbind.IsSubscriberTxKey(key):
		c.askedForSubscriberTx.Store(true)
		return nil
	}
	return c.Context.Value(key)
}

// watchTx wraps a handler to find out whether it writes outside its transaction.
func (e *Executor) watchTx(handler message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) (outputs []*message.Message, err error) {
		if e.txUsage.used.Load() && !e.SubscriberHasTx {
			return handler(msg)
		}
		ctx := &watchedContext{Context: msg.Context(), hidesSubscriberTx: e.SubscriberHasTx}
		msg.SetContext(ctx)
		defer func() {
			if ctx.askedForSubscriberTx.Load() {
				_ = recover() // A handler that takes the transaction for granted has dereferenced nil.
				outputs, err = nil, subscriberTxError{}
			}
		}()

		outputs, err = handler(msg)
		set, _ := ctx.Value(collectorKey{}).(*collector)
		onlyCollected := set != nil && !set.isEmpty()
		if !onlyCollected && !ctx.askedForSubscriberTx.Load() {
			e.noteTxUsage(ctx.askedForTx.Load() || len(outputs) > 0, err)
		}
		return outputs, err
	}
}

func (e *Executor) noteTxUsage(used bool, err error) {
	usage := &e.txUsage
	usage.mu.Lock()
	defer usage.mu.Unlock()
	switch {
	case usage.used.Load():
	case used || slices.Contains(e.Policy.NoDatabaseEffects, e.Route.Handler):
		usage.used.Store(true)
		e.Member.Retract(warnUnusedTx)
	case err != nil:
		usage.failed = true
	default:
		usage.calls++
		// A retry doubles outside writes, and a middleware may have passed on the subscriber's transaction.
		atRisk := usage.failed || e.SubscriberHasTx
		if !usage.warned && (atRisk || usage.calls >= callsBeforeWarning) {
			usage.warned = true
			e.Warn(warnUnusedTx)
		}
	}
}
