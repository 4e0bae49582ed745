package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// admissionTime is how long [Store.RunOnce] relies on a result of [Store.Admit], as the middlewares do.
const admissionTime = time.Minute

// doubtTime is how long [Store.processOnce] remembers a key whose transaction was in doubt.
const doubtTime = 10 * time.Minute

// RunOnce is middleware.RunOnce, with arguments that are valid.
//
// It bypasses the executor, which would run work on another goroutine and might abandon it there. The work of an HTTP
// handler must not outlive that handler.
func (s *Store) RunOnce(ctx context.Context, name, key string, content []byte, work func(context.Context) error) (bool, error) {
	if err := s.admitName(ctx, name); err != nil {
		return false, err
	}
	// A key has no known age, so it is accepted as a new one. That is safe because the name is not given to the retention as
	// a handler's, so its keys stay until the user calls Clean for it.
	claim := Claim{Handler: name, Key: key, Fingerprint: FingerprintOf(content), Published: s.now()}
	var attempt *txscope.Attempt
	isNew, err := s.processOnce(ctx, claim, func(ctx context.Context, tx *Tx) (err error) {
		attempt = &txscope.Attempt{Grace: txscope.DefaultGrace}
		call := NewCall(tx)
		call.Run("", s.Warn, func() { err = work(attempt.Context(call.Context(ctx))) })
		if err := cmp.Or(call.End(ctx, err), ctx.Err()); err != nil {
			return &WorkError{Err: err}
		}
		return tx.Verify(ctx)
	})
	if err != nil {
		return false, explainOnce(ctx, claim, err)
	}
	if isNew {
		attempt.RunHooks(func(hook func()) { hook() })
	}
	return isNew, nil
}

// processOnce is [Store.Process] for a request. Requests share the handlers' slots, so they must not keep them through a
// long wait for a lock.
//
// A transaction in doubt needs another run without the lock limit: see lockwatch.go. That run follows at once if ctx leaves
// ample time for it, and is otherwise the next call with the same key.
func (s *Store) processOnce(ctx context.Context, claim Claim, work workFunc) (isNew bool, err error) {
	id, wait, started := [2]string{claim.Handler, claim.Key}, new(LockWait), time.Now()
	_, isRepeat := s.doubts.LoadAndDelete(id)
	wait.wasInDoubt.Store(isRepeat)
	claim = WithLockWait(claim, wait)

	isNew, err = s.Process(ctx, claim, work)
	deadline, hasDeadline := ctx.Deadline()
	if !isRepeat && wait.wasInDoubt.Load() && (!hasDeadline || time.Until(deadline) > 2*time.Since(started)) {
		isNew, err = s.Process(ctx, claim, work)
	}
	if wait.wasInDoubt.Load() {
		s.doubts.Store(id, wait)
		time.AfterFunc(doubtTime, func() { s.doubts.CompareAndDelete(id, wait) })
	}
	return isNew, err
}

// admitName returns ErrUnavailable during a rename from or to name, when some of its keys may be under the other name.
func (s *Store) admitName(ctx context.Context, name string) error {
	stored, _ := s.admittedAt.Load(name)
	if at, isKnown := stored.(time.Time); isKnown && time.Since(at) < admissionTime {
		return nil
	}
	switch err := s.Admit(ctx, name); {
	case errors.Is(err, ErrUnavailable):
		return err
	case err != nil:
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	s.admittedAt.Store(name, time.Now())
	return nil
}

// explainOnce turns an error of [Store.Process] into one that middleware.RunOnce documents.
func explainOnce(ctx context.Context, claim Claim, err error) error {
	switch {
	case Raised(err, ErrConflict):
		// The store's own text advises on the options of handlers.
		return fmt.Errorf("%w: %s has run for key %s with other content, or for another spelling of that UUID",
			ErrConflict, text.Quote(claim.Handler), text.Quote(claim.Key))
	case (Raised(err, ErrOutcomeUnknown) || Raised(err, errConnectionLost)) && !Raised(err, ErrUnavailable):
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	case ctx.Err() != nil && !errors.Is(err, ctx.Err()):
		return fmt.Errorf("%w: %w", ctx.Err(), err) // A statement may only say that its transaction has ended.
	}
	if own, ok := err.(*WorkError); ok { //nolint:errorlint // Only the outermost wrapper can be removed.
		return own.Err
	}
	return err
}
