package outbox

import (
	"context"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

const (
	lastPassTime = 3 * time.Second // No publish starts later than this.
	shutdownTime = 4 * time.Second // Publishes that have not returned by then are abandoned. Their outputs stay stored.

	// leaderWait is how long a closing instance leaves its outputs to a relay that makes no progress.
	leaderWait = handlerIdlePoll + 500*time.Millisecond
	leaderPoll = 50 * time.Millisecond
)

// run relays until ctx is cancelled and life has ended, and then makes the last pass.
func (r *relay) run(ctx context.Context, life Lifecycle) {
	work, stopWork := context.WithCancel(context.WithoutCancel(ctx))
	defer stopWork()
	defer close(r.stopped)
	r.awaitStart(life)
	defer r.outbox.table.poller.Start(ctx)() // Every handler has a relay, so this serves their other watches too.
	defer r.watch.Wake()
	if r.outbox.table.hasSchedule { // Also if it passes delays on: the option may be new.
		defer async.Background(ctx, (&mover{outbox: r.outbox, isRelay: r.role.Relays}).run)()
	}

	ended := make(chan time.Time, 1)
	stopWatching := async.Background(work, func(watching context.Context) {
		defer stopWork()
		<-ctx.Done()
		if losesMessagesAtShutdown(r.outbox.publisher) {
			stopWork()
		} else if life.AwaitEnd != nil {
			life.AwaitEnd()
		}
		ended <- time.Now()
		async.Pause(watching, lastPassTime)
	})
	endedAt := r.loop(work, ended)
	r.lastPass(work)
	stopWatching()

	abandon := time.After(time.Until(endedAt.Add(shutdownTime)))
	for r.queue.jobs+len(r.trials) > 0 {
		select {
		case o := <-r.outcomes:
			r.finish(o)
		case <-abandon:
			return
		}
	}
}

// losesMessagesAtShutdown reports whether publisher is a GoChannel. Its subscribers end with the process, and it
// reports success for a message that has none.
func losesMessagesAtShutdown(publisher message.Publisher) bool {
	for inner := range routerbind.Publishers(publisher) {
		if _, ok := inner.(*gochannel.GoChannel); ok {
			return true
		}
	}
	return false
}

// lastPass publishes until nothing is due, because no other instance may be left to do so.
func (r *relay) lastPass(ctx context.Context) {
	if ctx.Err() != nil || r.member.DatabaseUnavailable() || !r.role.Relays() && !r.isLeftAlone(ctx) {
		return
	}
	r.inLastPass.Store(true)
	r.retryAt = time.Time{}
	for ctx.Err() == nil {
		r.nextPoll = time.Time{}
		if !r.step(ctx).After(time.Now()) {
			continue // There is more to read.
		}
		if r.queue.jobs == 0 {
			return
		}
		select {
		case o := <-r.outcomes:
			r.finish(o)
		case <-ctx.Done():
		}
	}
}

// isLeftAlone waits for the relay of another instance to publish what is stored, and reports whether it does not. That
// instance may be closing too, have crashed a moment ago, or have lost the broker.
func (r *relay) isLeftAlone(ctx context.Context) bool {
	if !r.outbox.wakeup.used.Load() {
		return false
	}
	var awaited []header
	for progress := time.Now(); !r.role.Relays(); async.Pause(ctx, leaderPoll) {
		stored, err := r.outbox.table.readFirst(ctx, r.outbox.consumer, smallBacklog)
		if err != nil {
			return false
		}
		if awaited == nil {
			reportHeads(stored, func(h header) {
				if !h.reserved() {
					awaited = append(awaited, h)
				}
			})
		}
		before := len(awaited)
		awaited = slices.DeleteFunc(awaited, func(h header) bool {
			return !slices.ContainsFunc(stored, func(other header) bool { return other.id() == h.id() })
		})
		switch {
		case len(awaited) == 0:
			return false
		case len(awaited) < before:
			progress = time.Now()
		case time.Since(progress) > leaderWait:
			return len(stored) < smallBacklog // In a large backlog, the relay may be busy with other outputs.
		}
	}
	return true
}
