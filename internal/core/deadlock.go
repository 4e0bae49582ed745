package core

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/quiet"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	// turnPatience is how long the retry of a deadlock's victim may keep the other victims waiting. It starts anew with
	// each further victim, up to longestTurn: the retry then probably waits for the locks of transactions that are
	// deadlocked, and releasing the queue would add to those.
	turnPatience = 5 * time.Second
	longestTurn  = 15 * time.Second

	// doubtfulTimeouts is how many of a message's doubtful timeouts are excused in an hour. See [victim.excuse].
	doubtfulTimeouts = 2
)

// ErrDeadlockDelay says that a message's context has ended after deadlocks had taken its time. The error also wraps the
// last of those deadlocks.
var ErrDeadlockDelay = errors.New("deduplicator: deadlocks have used up the message's time")

// DeadlockWatcher follows a message whose transaction is undone by deadlocks.
type DeadlockWatcher interface {
	// Deadlocked is called with the error of each deadlock.
	Deadlocked(err error)

	// Queued is called when the message with ctx begins to wait for other victims, and done when that wait is over. If
	// its shard is released or its handler is closing meanwhile, the message is not retried.
	Queued(ctx context.Context) (released, closing <-chan struct{}, done func())
}

// WithDeadlockWatcher returns claim with a watcher.
func WithDeadlockWatcher(claim Claim, watcher DeadlockWatcher) Claim {
	claim.watcher = watcher
	return claim
}

// victimQueues is what a store keeps for the victims of deadlocks.
type victimQueues struct {
	doubts quiet.Rate // by handler and key

	mu        sync.Mutex // It also guards each queue's overdue and moved.
	byHandler map[string]*victimQueue
}

// victimQueue lets a handler's victims retry one at a time, in the order of their arrival.
type victimQueue struct {
	turn chan struct{} // It is full while a victim has the turn.

	// dissolved is closed when the turn has stopped moving. All waiting victims then retry at once, and later ones form a
	// new queue.
	dissolved chan struct{}
	overdue   *time.Timer // closes dissolved
	moved     time.Time   // when the last retry with the turn began
}

// join returns the queue for a handler's new victim.
func (v *victimQueues) join(handler string) *victimQueue {
	v.mu.Lock()
	defer v.mu.Unlock()
	queue := v.byHandler[handler]
	if queue == nil || async.IsClosed(queue.dissolved) {
		queue = &victimQueue{turn: make(chan struct{}, 1), dissolved: make(chan struct{}), moved: time.Now()}
		queue.overdue = time.AfterFunc(turnPatience, sync.OnceFunc(func() { close(queue.dissolved) }))
		v.byHandler[handler] = queue
	}
	queue.overdue.Reset(min(turnPatience, longestTurn-time.Since(queue.moved)))
	return queue
}

func (v *victimQueues) noteMove(queue *victimQueue) {
	v.mu.Lock()
	defer v.mu.Unlock()
	queue.moved = time.Now()
	queue.overdue.Reset(turnPatience)
}

// victim is what deadlocks have done to one call of [Store.process].
type victim struct {
	store    *Store
	claim    *Claim
	started  time.Time
	freeSlot func() // of the slot that it has had last

	deadlock error     // the last one, or nil
	resumed  time.Time // when the wait after that ended

	turnOf *victimQueue // nil unless it has a turn
}

// note takes the error of a transaction, and reports whether it is a deadlock that the store deals with.
func (v *victim) note(err error) bool {
	if !sqldb.Deadlock(err) {
		return false
	}
	if watcher := v.claim.watcher; watcher != nil {
		watcher.Deadlocked(err)
	}
	if hasRetryMark(err) {
		return false
	}
	v.deadlock, v.resumed = err, time.Now()
	return true
}

// awaitTurn returns nil when the victim may retry, and has a slot for that. It keeps its turn through further deadlocks.
func (v *victim) awaitTurn(ctx context.Context) error {
	defer func() { v.resumed = time.Now() }()
	queue := v.store.victims.join(v.claim.Handler)
	if queue == v.turnOf {
		v.takeTurn(queue)
		return nil
	}
	select {
	case queue.turn <- struct{}{}:
		v.takeTurn(queue)
		return nil
	default:
	}

	v.freeSlot() // Other handlers can use it meanwhile.
	var released, closing <-chan struct{}
	if watcher := v.claim.watcher; watcher != nil {
		var done func()
		released, closing, done = watcher.Queued(ctx)
		defer done()
	}
	select {
	case queue.turn <- struct{}{}:
		v.takeTurn(queue)
	case <-queue.dissolved:
	case <-released:
		return fmt.Errorf("%w: %w", ErrUnavailable, v.deadlock)
	case <-closing:
		return fmt.Errorf("%w: %w", ErrUnavailable, v.deadlock)
	case <-ctx.Done():
		return ctx.Err()
	}
	freeSlot, err := v.store.acquireSlot(ctx, v.claim)
	if err == nil {
		v.freeSlot = freeSlot
	}
	return err
}

func (v *victim) takeTurn(queue *victimQueue) {
	v.turnOf = queue
	v.store.victims.noteMove(queue)
}

// leave passes the turn on, and frees the slot. Without a deadlock the slot is left to the caller, whose [Chain] may keep it.
func (v *victim) leave() {
	if v.deadlock != nil {
		v.freeSlot()
	}
	if v.turnOf != nil {
		<-v.turnOf.turn
	}
}

// excuse adds [ErrDeadlockDelay] to the error of a victim whose context has ended.
//
// If the last retry has had most of the time, the timeout is doubtful: a message that needed the lost time looks like
// one that hangs. That is excused only a few times, or a message that deadlocks and then hangs would never fail.
func (v *victim) excuse(ctx context.Context, err error) error {
	if err == nil || v.deadlock == nil || ctx.Err() == nil {
		return err
	}
	isDoubtful := time.Since(v.resumed) > v.resumed.Sub(v.started)
	if isDoubtful && !v.store.victims.doubts.Allow(v.claim.Handler+" "+sqldb.EncodeKey(v.claim.Key)) {
		return err
	}
	return fmt.Errorf("%w: %w; the last deadlock: %w", ErrDeadlockDelay, err, v.deadlock)
}
