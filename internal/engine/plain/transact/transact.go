package transact

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Transactional is the deduplication middleware, or stale rejection if its policy has no key. It is safe for
// concurrent use once its fields are set.
type Transactional struct {
	plain.Common
	Policy *executor.Policy

	// Outbox stores what handlers return. It may be nil.
	Outbox *deduplicator.Outbox

	// InTransaction is never nil. HasInTransaction says that it has middlewares of the user's.
	InTransaction    message.HandlerMiddleware
	HasInTransaction bool

	Observer executor.Observer

	handlers plain.LazyMap[routerbind.Route, handler]
	workers  executor.WorkerWatch
}

// Set-ups that are refused, each with its remedy.
const (
	problemNoName = "the message has no handler name, under which its key and version are stored: give the handler " +
		"a name that is not empty, and let each earlier middleware derive its context from msg.Context()"
	problemOrder = "it runs inside the transaction of NewStaleRejection, which would commit without the key: " +
		"add NewDeduplication first" + plain.HintOrderOfCalls
	problemTwoVersions = "the version is compared twice in one transaction. Either the handler has two of " +
		"NewStaleRejection and RejectStale, which would drop every event as stale: keep one. Or a middleware retries inside " +
		"the transaction, which can double the handler's writes: remove it, or add it before NewDeduplication"
	problemTwoStores = "its store is not that of NewDeduplication, whose transaction it joins: give both the same store"
	problemNoOutbox  = "the handler has returned messages, which are lost if their publish fails after the commit: " +
		"add the option middleware.Outbox"
)

// problemOtherUUID is refused only if the second transaction would lack the middlewares of InTransaction. Otherwise the
// set-up can be right: a middleware may split a message into parts, each with its own UUID and version.
const problemOtherUUID = "a middleware after NewDeduplication has changed the message's UUID, so NewStaleRejection begins a " +
	"second transaction, which needs a second connection and lacks the settings of InTransaction, such as a tenant: " +
	"keep the UUID, or add that middleware before NewDeduplication"

func (t *Transactional) hasKey() bool { return t.Policy.Extractors.Key != nil }

// Middleware is a [message.HandlerMiddleware].
func (t *Transactional) Middleware(next message.HandlerFunc) message.HandlerFunc {
	if t.Skips(next) {
		return next
	}
	prefetch.SetDefaultDatabase(t.Policy.Store)
	w := &wrapped{Transactional: t, inside: foreign.NewInside(&t.Common, next), follower: t.followerIn(next)}
	w.work = t.InTransaction(w.inside.CallInnerChain)
	return w.handleMessage
}

// wrapped is a handler function that a [Transactional] has wrapped.
type wrapped struct {
	*Transactional
	inside   *foreign.Inside
	work     message.HandlerFunc // everything that runs in the transaction
	follower *Transactional      // See [Transactional.followerIn].
}

// identityQuery is the context of a message that only asks a [wrapped] for its middleware.
type identityQuery struct {
	context.Context //nolint:containedctx // It is a context.
	answer          *Transactional
}

// followerIn returns the stale rejection that has made next, if t's claim can raise the version for it, and otherwise nil.
// None of the user's middlewares may run between the two, because it could change the message or skip the handler. An
// Observer does neither.
func (t *Transactional) followerIn(next message.HandlerFunc) *Transactional {
	if !t.hasKey() || t.HasInTransaction || foreign.CodeOf(next) != foreign.CodeOf(new(wrapped).handleMessage) {
		return nil
	}
	query := &identityQuery{Context: context.Background()}
	_, _ = next(message.NewMessageWithContext(query, "", nil))
	if inner := query.answer; !inner.hasKey() && t.Policy.CanClaimFor(inner.Policy) {
		return inner
	}
	return nil
}

func (w *wrapped) handleMessage(msg *message.Message) (_ []*message.Message, err error) {
	t, ctx := w.Transactional, msg.Context()
	if query, ok := ctx.(*identityQuery); ok {
		query.answer = t
		return nil, nil
	}
	defer func() { t.Finish(msg, err) }()
	route := plain.RouteOf(ctx)
	prefetch.SetDatabase(ctx, t.Policy.Store)
	switch {
	case route.Handler == "":
		return nil, t.Refuse(problemNoName)
	case !t.Covers(route.Handler):
		if l := plain.EnclosingLane(msg); l != nil {
			l.IsExcepted.Store(true)
		}
		return w.inside.Next(msg)
	case w.inside.Refusal() != nil:
		return nil, w.inside.Refusal()
	case executor.PluginProtects(ctx):
		return nil, t.Refuse(plain.ProblemPlugin)
	case t.ReadsPoisonTopic(ctx):
		return nil, t.Refuse(plain.ProblemPoisonReader)
	}
	if t.Policy.Extractors.Version != nil {
		plain.TryOf(ctx).NoteVersioned()
	}
	h := t.handlers.Get(route, t.newHandler)
	if plain.IsInTransaction(msg) {
		return h.joinAndRecord(callFrom(ctx), msg, w.work)
	}
	if !t.hasKey() && isInDeduplication(ctx, route.Handler) {
		if callFrom(ctx).handler.HasInTransaction {
			return nil, t.Refuse(problemOtherUUID)
		}
		t.Warn(route.Handler, problemOtherUUID)
	}
	if l := plain.EnclosingLane(msg); l != nil {
		l.HasTransaction.Store(true)
	}
	return nil, h.handleInTransaction(msg, w)
}

// call is the state of one message's attempt in a [Transactional]. It is also the context through which later
// middlewares find that state.
type call struct {
	context.Context //nolint:containedctx // It is a context.

	handler  *handler
	identity plain.Identity
	job      *executor.Job
	next     message.HandlerFunc
	lane     *plain.Lane // Nil without partitioning.
	ended    atomic.Bool

	userTime stopwatch

	httpStatus atomic.Pointer[routerbind.HTTPStatus] // The status that the handler has set on its copy of the message.

	// These fields are reset for each run of the handler, which the store repeats after a deadlock.
	tx         *sql.Tx
	isAdmitted bool                  // The claim has raised the version.
	versioned  *plain.Entity         // Set when stale rejection has joined.
	failure    atomic.Pointer[error] // See [handler.joinAndRecord].
}

func (c *call) Value(key any) any {
	switch key.(type) {
	case plain.CallKey:
		return c
	case sqldb.ProtectedKey:
		// Without this value, the middleware of redisstore would record a key before the commit.
		return true
	}
	return c.Context.Value(key)
}

// Encloses implements [plain.Call].
func (c *call) Encloses(msg *message.Message) bool {
	return c.identity == plain.IdentityOf(msg) && !c.ended.Load()
}

func callFrom(ctx context.Context) *call {
	c, _ := ctx.Value(plain.CallKey{}).(*call)
	return c
}

// isInDeduplication reports whether ctx is that of a running deduplication of the handler, whatever its message's UUID.
// GoChannel can hand such a context on to the handler's next message, but that message has a call of its own by the time
// it reaches stale rejection.
func isInDeduplication(ctx context.Context, handler string) bool {
	c := callFrom(ctx)
	return c != nil && c.handler.hasKey() && c.identity.Handler == handler && !c.ended.Load()
}

var errUnfinished = errors.New("the handler has panicked or is still running")

// joinAndRecord is [handler.join], and leaves a failure in the deduplication's call. A middleware between the two may hide
// that failure, and the transaction would then commit half of the handler's writes.
//
// A stale event that has not reached the handler is no failure, so such a middleware may commit a record of it.
func (h *handler) joinAndRecord(outer *call, msg *message.Message, next message.HandlerFunc) ([]*message.Message, error) {
	outer.failure.Store(&errUnfinished) // It stays if the handler panics.
	wasCalled := false
	outputs, err := h.join(outer, msg, func(msg *message.Message) ([]*message.Message, error) {
		wasCalled = true
		return next(msg)
	})
	if err == nil || !wasCalled && executor.IsStale(err) {
		outer.failure.Store(nil)
	} else {
		outer.failure.Store(&err)
	}
	return outputs, err
}

// join runs stale rejection inside the deduplication's transaction: it compares the message's version, and then calls
// next.
func (h *handler) join(outer *call, msg *message.Message, next message.HandlerFunc) ([]*message.Message, error) {
	switch policy := outer.handler.Policy; {
	case h.hasKey() && outer.handler.hasKey():
		return nil, h.Refuse(plain.ProblemAddedTwice)
	case h.hasKey():
		return nil, h.Refuse(problemOrder)
	case policy.Extractors.Version != nil, outer.versioned != nil:
		return nil, h.Refuse(problemTwoVersions)
	case policy.Store != h.Policy.Store:
		return nil, h.Refuse(problemTwoStores)
	}
	job := h.executor.JoinJob(msg, outer.job)
	outer.job.TakeVersion(job)
	outer.versioned = &plain.Entity{ID: job.Subject(), Find: h.Policy.Extractors.VersionedEntity}
	outer.job.NameEntity(&outer.versioned.ID)
	if outer.isAdmitted && job.IsReadable() {
		return next(msg)
	}
	outer.userTime.set(outer, false)
	if failure := h.executor.Admit(outer.tx, job); failure != nil {
		return nil, plain.ErrorOf(failure) // After ErrStale the executor rolls back, and records only the key.
	}
	outer.userTime.set(outer, true)
	return next(msg)
}
