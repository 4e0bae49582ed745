package executor

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// A suspect is a message that may have crashed a process. It is marked in the database while it runs, and unmarked
// afterwards, so the marks that remain count its crashes.
const (
	// isolateAfter is the number of crashes after which a message runs while no other does, so that others are not blamed.
	isolateAfter = 2

	// holdAfter is the number of crashes after which a message is held.
	//
	// A message that crashes in a router middleware needs one crash more.
	holdAfter = 5

	// maxIsolationWait bounds how long an isolated message and the others wait for each other, because any may hang.
	maxIsolationWait = 5 * time.Second
)

// TrackPass marks a suspect for as long as it is in the middlewares or in its handler. Call survived afterwards to
// remove the mark. If failure is not nil, the message has crashed too often, and must be held instead of run.
//
// The mark names the message as it arrived, because its key is certain only after the middlewares. It leaves out the
// UUID, which some unmarshalers make up. A pass that only identifies the message has a separate mark. Otherwise
// surviving that pass would clear the crash count of the passes that run the handler.
func (e *Executor) TrackPass(ctx context.Context, in *Input, identifies bool) (survived func(), failure *Failure) {
	msg, lock := in.Message, &e.Policy.crashLock
	reading, cancel := context.WithTimeout(ctx, maxIsolationWait) // The attempt's own timeout has not started yet.
	defer cancel()
	key := e.readBeforeMiddlewares(reading, in, e.Policy.Extractors.Key)
	mark := fmt.Sprintf("\x00pass %t %q %q %x", identifies, key, msg.Metadata[envelope.PartitionKey], sha256.Sum256(msg.Payload))
	claim := core.Claim{Handler: e.Route.Handler, Key: mark}

	// Allow one more crash than trackCrash does. A message that crashes in its handler is then held by trackCrash, when
	// its key and entity are known.
	crashes, failure := e.countCrashes(ctx, claim, holdAfter+1)
	if failure != nil {
		return func() {}, failure
	}
	enter := lock.share
	if crashes >= isolateAfter {
		enter = lock.isolate
	}
	leave := enter(ctx)
	unmark := e.markSuspect(ctx, claim)
	return func() {
		unmark()
		leave()
	}, nil
}

// trackCrash is called before jobs run. It returns what to call if the process survives, or why job must be held.
func (e *Executor) trackCrash(ctx context.Context, job *Job) (survived func(), failure *Failure) {
	if !job.Suspect {
		// Only other messages take the lock here: a suspect has taken it in TrackPass.
		return e.Policy.crashLock.share(ctx), nil
	}
	if _, failure := e.countCrashes(ctx, job.claim, holdAfter); failure != nil {
		return nil, failure
	}
	return e.markSuspect(ctx, job.claim), nil
}

// countCrashes and markSuspect ignore errors: if the database is unavailable, the claim finds out.
func (e *Executor) countCrashes(ctx context.Context, claim core.Claim, limit int) (int, *Failure) {
	crashes, _ := e.Policy.Store.Crashes(ctx, claim)
	if crashes < limit {
		return crashes, nil
	}
	_ = e.Policy.Store.Clear(ctx, claim)
	return crashes, newFailure(heldstore.Crashing, errCrashing)
}

func (e *Executor) markSuspect(ctx context.Context, claim core.Claim) (unmark func()) {
	_ = e.Policy.Store.MarkSuspect(ctx, claim)
	return func() { _ = e.Policy.Store.Clear(ctx, claim) }
}

// crashLock lets a message that may crash the process run while no other does. It is a reader-writer lock whose waits
// time out. It only helps to blame the right message, so no guarantee depends on it.
type crashLock struct {
	mu       sync.Mutex
	sharing  int
	drained  chan struct{}   // Closed when sharing drops to 0. Nil if nobody waits for that.
	isolated <-chan struct{} // Closed when the last isolation has ended or timed out.
}

func (l *crashLock) share(ctx context.Context) (leave func()) {
	l.lockWhenOpen(ctx)
	defer l.mu.Unlock()
	l.sharing++
	return l.unshare
}

func (l *crashLock) unshare() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sharing--
	if l.sharing == 0 && l.drained != nil {
		close(l.drained)
		l.drained = nil
	}
}

func (l *crashLock) isolate(ctx context.Context) (leave func()) {
	l.lockWhenOpen(ctx)
	isolation, leave := context.WithTimeout(ctx, 2*maxIsolationWait)
	drained := make(chan struct{})
	if ctx.Err() == nil {
		l.isolated, l.drained = isolation.Done(), drained
	}
	mustWait := l.sharing > 0
	l.mu.Unlock()

	if mustWait {
		select {
		case <-drained:
		case <-time.After(maxIsolationWait):
		case <-ctx.Done():
		}
	}
	return leave
}

// lockWhenOpen returns with l.mu held, when no message is isolated or ctx is done.
func (l *crashLock) lockWhenOpen(ctx context.Context) {
	l.mu.Lock()
	for l.isolated != nil && !async.IsClosed(l.isolated) && ctx.Err() == nil {
		isolated := l.isolated
		l.mu.Unlock()
		select {
		case <-isolated:
		case <-ctx.Done():
		}
		l.mu.Lock()
	}
}
