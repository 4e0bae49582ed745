package failure

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

const (
	// The pauses of a message that waits double from firstWait to longestWait.
	firstWait, longestWait = 100 * time.Millisecond, 2 * time.Second

	// listedEntities is how many entities the log line "Message waits" lists.
	listedEntities = 10
)

// waitReason says why a message waits. The values are those of middleware.FailureObserver.
type waitReason string

const (
	notWaiting      waitReason = ""
	waitUnavailable waitReason = "unavailable"
	waitSetUp       waitReason = "setup"
	waitPoisonQueue waitReason = "poison_queue"
	waitFailure     waitReason = "failure"
)

// wait makes one pause of at least atLeast, and reports whether the delivery goes on.
func (d *delivery) wait(ctx context.Context, reason waitReason, cause error, atLeast time.Duration) bool {
	if plain.IsBeingStopped(ctx) {
		return false
	}
	d.setWaiting(reason)
	kind := beforeProbe
	if reason == waitPoisonQueue {
		kind = beforeDeadLetter
	}
	d.logWait(cause)
	d.lastPause = min(max(2*d.lastPause, firstWait), longestWait)
	return d.pause(ctx, max(async.Jitter(d.lastPause), atLeast), kind)
}

// logWait writes "Message waits", once a minute for each handler and reason.
func (d *delivery) logWait(cause error) {
	if d.waits.log.Allow(d.Handler + string(d.waitsFor)) {
		executor.LogWait(d.Logger, d.verdict.source, cause, d.Fields().Add(d.waits.summary(d)))
	}
}

// setWaiting tells the observers when a wait begins or ends. The attempts that probe an outage belong to the wait.
func (d *delivery) setWaiting(reason waitReason) {
	if reason == d.waitsFor {
		return
	}
	for _, end := range d.endWaits {
		d.callObserver(end)
	}
	d.waitsFor, d.endWaits = reason, nil
	if reason == notWaiting {
		return
	}
	d.endWaits = append(d.endWaits, d.waits.add(d))
	for _, observer := range d.Observers {
		d.callObserver(func() { d.endWaits = append(d.endWaits, observer.Waits(d.Arrived.Context(), string(reason))) })
	}
}

// waitList has the waiting messages of a [Handling], so that one log line can speak for all of them.
type waitList struct {
	log quiet.Rate

	mu      sync.Mutex
	waiters map[*delivery]waiter
}

type waiter struct {
	handler, name string
	reason        waitReason
	since         time.Time
}

func (l *waitList) add(d *delivery) (remove func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.waiters == nil {
		l.waiters = map[*delivery]waiter{}
	}
	name := cmp.Or(d.Entity(), "message "+d.Arrived.UUID)
	l.waiters[d] = waiter{handler: d.Handler, name: name, reason: d.waitsFor, since: cmp.Or(d.place.FailedAt(), time.Now())}
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.waiters, d)
	}
}

// summary returns log fields about all messages that wait in the same handler and for the same reason as d.
func (l *waitList) summary(d *delivery) watermill.LogFields {
	l.mu.Lock()
	alike := slices.Collect(maps.Values(l.waiters))
	l.mu.Unlock()
	alike = slices.DeleteFunc(alike, func(w waiter) bool { return w.handler != d.Handler || w.reason != d.waitsFor })
	slices.SortFunc(alike, func(a, b waiter) int { return a.since.Compare(b.since) })
	var names, longest []string
	for _, w := range alike {
		if len(names) < listedEntities && !slices.Contains(names, w.name) {
			names = append(names, w.name)
			longest = append(longest, fmt.Sprintf("%s (%s)", text.ID(w.name), time.Since(w.since).Round(time.Second)))
		}
	}
	return watermill.LogFields{
		"reason": string(d.waitsFor), "waiting": len(alike), "longest_waiting": strings.Join(longest, ", "),
	}
}
