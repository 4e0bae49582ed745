package consumer

import (
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// What the event loop tells the log and held doctor.

const (
	// waitShownFor outlasts the longest backoff between two tries of a waiting message.
	waitShownFor = 15 * time.Second

	waitLogInterval = time.Minute
)

func (l *loop) logOutcome(now time.Time, item reportItem) {
	d, e := item.delivery, l.consumer.executor
	if item.outcome.Status == scheduler.Failed && d.task.IsDelayed() {
		fields := e.Fields(&d.input, d.job).Add(watermill.LogFields{"attempt": d.task.Attempts})
		e.Logger.Error("Message failed and is tried again", text.Loggable(d.failure.Err), fields)
	}
	if item.waitsFor == nil {
		return
	}
	if d.waitSince.IsZero() {
		d.waitSince = d.started
	}
	waited := now.Sub(d.waitSince)
	e.Member.Waits(item.waitsFor, min(waitShownFor, 3*waited+time.Second))
	if waited > time.Second && now.Sub(l.waitLoggedAt) > waitLogInterval {
		l.waitLoggedAt = now
		fields := e.Fields(&d.input, d.job).Add(watermill.LogFields{"since": d.waitSince.Format(time.RFC3339)})
		e.Logger.Error("Message waits", text.Loggable(item.waitsFor), fields)
	}
}

func (l *loop) publishBreaker() {
	state, e := l.scheduler.Breaker(), l.consumer.executor
	if state.Open {
		cause := fmt.Errorf("the last messages have all failed for one cause: %s", state.Cause)
		e.Member.Waits(cause, 2*statusInterval)
		if !l.breaker.Open {
			e.Logger.Error("Circuit breaker is open: messages are rate-limited", text.Loggable(cause), l.consumer.fields())
		}
	} else if l.breaker.Open {
		e.Logger.Info("Circuit breaker is closed", l.consumer.fields())
	}
	if state != l.breaker {
		l.breaker = state
		e.Member.SetBreaker(membership.Breaker{Open: state.Open, Cause: state.Cause, Since: state.Since})
	}
}
