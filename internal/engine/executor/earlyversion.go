package executor

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// A deduplication's claim can raise the version for the stale rejection that follows it, which saves a round trip. The
// claim only ever admits an event. Any other event, such as a stale one or one whose version cannot be read, is judged by
// [Executor.Admit], as it is without this shortcut.

// earlyVersion is what a stale rejection's extractors have read from a message before its transaction.
type earlyVersion struct {
	policy *Policy // of the stale rejection
	job    *Job

	isCopyUsed bool // See [Job.copyForHandler].
}

// CanClaimFor reports whether p's claims can include the guard of a stale rejection with the policy inner.
func (p *Policy) CanClaimFor(inner *Policy) bool {
	return p.Store == inner.Store && len(p.Guards) == 0 && p.combinedClaim == nil && inner.combinedClaim != nil
}

// ClaimVersionFor runs the extractors of a stale rejection now, so that the job's claim includes its guard. That middleware
// must be the next to get the message, and [Policy.CanClaimFor] must hold.
//
// Extractors that need the transaction's context, or that hang, are not called early again. Within the transaction, a hang
// counts as a failed attempt.
func (e *Executor) ClaimVersionFor(staleRejection *Executor, job *Job) {
	isReplay := e.lookups.streak.Load() >= streakOfReplay
	if isReplay || staleRejection.readsLate.Load() || !job.IsReadable() || job.Expired() || job.LockWait.MayBeBlocked() {
		return
	}
	ctx, msg := &earlyContext{}, envelope.ForHandler(job.msg)
	ctx.Context, ctx.cancel = context.WithCancel(new(txscope.Scope).Context(job.ctx))
	defer ctx.cancel()
	msg.SetContext(ctx)
	var version *Job
	err := e.supervise(job.ctx, func() error {
		version = staleRejection.NewVersionJob(job.ctx, msg, job)
		return nil
	})
	switch {
	case errors.Is(err, errAbandoned), job.Expired() && TimedOut(job.ctx):
		staleRejection.readsLate.Store(true)
	case ctx.isInsufficient.Load(), msg.Context() != ctx:
		// The extractors have missed a value, or have added one that the handler may expect.
		staleRejection.readsLate.Store(true)
	case err == nil && version.IsReadable():
		job.early = &earlyVersion{policy: staleRejection.Policy, job: version}
	}
}

// earlyContext is the context of extractors that run before the transaction. It notes whether they have asked for a value
// that the transaction's context may have. Such extractors run again there, so their early call must have no effect: the
// context has a transaction that nothing can join, and a scope whose AfterCommit functions never run.
type earlyContext struct {
	context.Context //nolint:containedctx // It is a context.
	cancel          context.CancelFunc
	isInsufficient  atomic.Bool
}

func (c *earlyContext) Value(key any) any {
	value := c.Context.Value(key)
	if _, isScope := value.(*txscope.Scope); value == nil || isScope || core.IsTxKey(key) {
		c.isInsufficient.Store(true)
	}
	if key == (sqldb.TxKey{}) {
		c.cancel()        // Code that TxFrom has sent to its own pool must fail too.
		return struct{}{} // With nil, JoinDB and JoinPool would send the statement to the pool.
	}
	return value
}

// copyForHandler returns the message for one call of the handler. The first call gets the copy that extractors have read
// early, if there is one, because they may have changed it.
func (j *Job) copyForHandler() *message.Message {
	if j.early == nil || j.early.isCopyUsed {
		return envelope.ForHandler(j.msg)
	}
	j.early.isCopyUsed = true
	return j.early.job.msg
}

// JoinJob is [Executor.NewVersionJob] within the transaction of outer. It does not read a message again that
// [Executor.ClaimVersionFor] has read.
func (e *Executor) JoinJob(msg *message.Message, outer *Job) *Job {
	if early := outer.early; early != nil && early.job.msg == msg {
		return &Job{Input: early.job.Input, ctx: msg.Context(), msg: msg, identity: early.job.identity}
	}
	return e.NewVersionJob(msg.Context(), msg, outer)
}

// IsReadable reports whether all of the job's extractors have succeeded.
func (j *Job) IsReadable() bool { return j.identity.failure == nil }
