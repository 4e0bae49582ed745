package plain

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
)

// A PoisonQueue inside the transaction turns a failure into a success. If the message's key commits, the message is
// dropped as a duplicate when it is requeued. But a rollback is worse if it undoes the dead letter, which may be in the
// outbox or in the user's own table: the message is acked, and no copy is left. So such a transaction is rolled back only
// with proof that the dead letter is elsewhere. Otherwise it commits, with a warning.

var errPoisonedInside = errors.New("middleware: a PoisonQueue inside the transaction has taken the message")

const warnPoisonCommits = "a message was poisoned inside its transaction, which commits because it may contain the dead " +
	"letter. So its key is recorded, like its version and its writes, and it is dropped if you requeue it: return the " +
	"error to NewFailureHandling, which is added before this middleware"

const problemPoisonedCommit = "middleware: the message was poisoned inside its transaction, which cannot commit, so each " +
	"redelivery poisons it again: add the PoisonQueue first, or replace it with NewFailureHandling"

// deadLetterWatch is the context of the user's code in one transaction. It records whether that code has poisoned the
// message, and whether the transaction may contain the dead letter.
type deadLetterWatch struct {
	context.Context //nolint:containedctx // It is a context.

	identity    identity
	reason      atomic.Pointer[string] // Nil unless the message was poisoned.
	gaveTx      atomic.Bool
	isConfirmed atomic.Bool
}

func (w *deadLetterWatch) Value(key any) any {
	switch key.(type) {
	case envelope.DeadLetterWatcherKey:
		return w
	case sqldb.TxKey:
		w.gaveTx.Store(true)
	}
	return w.Context.Value(key)
}

// DeadLetterIsStored implements [envelope.DeadLetterWatcher]. Only a PoisonQueue's dead letter counts: a handler that
// publishes its own has not failed, and means its writes to commit.
func (w *deadLetterWatch) DeadLetterIsStored(msg *message.Message) {
	if identityOf(msg) == w.identity && slices.Contains(readStack().inside, "PoisonQueue") {
		w.reason.Store(new(msg.Metadata[envelope.PoisonedReason]))
		w.isConfirmed.Store(true)
	}
}

// guardDeadLetter calls next, and returns [errPoisonedInside] if the message is to be rolled back and acked.
func (h *handler) guardDeadLetter(msg *message.Message, c *call, next message.HandlerFunc) ([]*message.Message, error) {
	watch := &deadLetterWatch{Context: msg.Context(), identity: c.identity}
	msg.SetContext(watch)
	outputs, err := next(msg)
	reason := watch.reason.Load()
	if err != nil || reason == nil {
		return outputs, err
	}
	mayNeedCommit := watch.gaveTx.Load() || len(outputs) > 0 || txscope.From(watch).HasHooks()
	if mayNeedCommit && !watch.isConfirmed.Load() {
		h.failures.warn(warnPoisonCommits)
		c.isPoisonedInside.Store(true)
		return outputs, nil
	}
	return nil, fmt.Errorf("%w: %s", errPoisonedInside, *reason)
}

// firstCommitPause is the first pause of [handler.backOffFromCommit]. It doubles up to [longestDelay].
const firstCommitPause = 5 * time.Second

// backOffFromCommit is for a message that was poisoned inside a transaction whose commit has then failed, as it does on
// PostgreSQL after any failed statement. The dead letter may have been rolled back, so the message must not be acked. But
// each redelivery may also add a dead letter, so the redeliveries slow down.
func (h *handler) backOffFromCommit(c *call) {
	if tryOf(c) == nil && !isAcked(c.job.Message) {
		earlier := h.failures.count(c.job.Message, 0).attempts - 1
		await(c, time.After(min(firstCommitPause<<min(max(earlier, 0), 4), longestDelay)), nil)
	}
}

// watchPoisonFields calls next, and tells the [deadLetterWatch] if next sets a PoisonQueue's metadata fields on the
// message.
//
// A requeued message has those fields already, and a second poisoning writes equal values. So the message gets its own
// copy of the handler's name, and the field has been written if it no longer refers to that copy.
func watchPoisonFields(msg *message.Message, next message.HandlerFunc) ([]*message.Message, error) {
	ctx, before := msg.Context(), msg.Metadata[envelope.PoisonedHandler]
	// If stale rejection has joined the transaction, the deduplication has made the copy already.
	if before != "" && callFrom(ctx).versioned == nil {
		before = strings.Clone(before)
		msg.Metadata[envelope.PoisonedHandler] = before
	}
	outputs, err := envelope.CallHandler(next, msg)
	after := msg.Metadata[envelope.PoisonedHandler]
	if _, hasFields := msg.Metadata[envelope.PoisonedSubscriber]; !hasFields || after != message.HandlerNameFromCtx(ctx) {
		return outputs, err
	}
	isWritten := !envelope.IsSameString(after, before)
	if watch, ok := ctx.Value(envelope.DeadLetterWatcherKey{}).(*deadLetterWatch); ok && isWritten {
		watch.reason.Store(new(msg.Metadata[envelope.PoisonedReason]))
	}
	return outputs, err
}
