package transact

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain/foreign"
)

// timeoutError returns the error of a call whose deadline has passed after its transaction reached the user's code.
func (h *handler) timeoutError(c *call) error {
	if h.isOwnTimeout(c) {
		const hint = "does a call hang, or does a statement wait for a lock? Or was the database's machine lost?"
		return plain.Blame(c, fmt.Errorf("middleware: the handler was not done in time: %w; %s", context.Cause(c), hint))
	}
	err := fmt.Errorf("middleware: the message has spent its time waiting for the database or its lane: %w", context.Cause(c))
	return plain.Blameless(err)
}

// isOwnTimeout decides whether a timeout is the message's fault.
//
// The message is to blame if the user's code has had at least half of the time, on a database that responds, and
// whose server was not replaced meanwhile. It is not if the library's own statements have had most of the time, and were
// still waiting. In the remaining cases a healthy message and one that hangs look alike. The message is then tried again,
// but not for ever: messages that hang could otherwise excuse each other by competing for a lane or a connection.
func (h *handler) isOwnTimeout(c *call) bool {
	used, wasRunning := c.userTime.read()
	allowed := time.Since(c.userTime.created)
	if c.lane != nil && c.lane.Err() != nil {
		// The deadline was set before the wait for the lane, so that wait has used part of the time.
		allowed += c.lane.Waited
	}
	msg, t, hadItsShare := c.job.Message, plain.TryOf(c), used >= allowed/2
	switch {
	case hadItsShare && !h.Policy.Store.IsDownOrReplaced(context.WithoutCancel(msg.Context()), c.userTime.created):
		return true
	case hadItsShare, wasRunning:
		earlierDeliveries, doubts := h.failures.Count(msg, 0).Deliveries-1, 1
		if t != nil {
			doubts = int(t.Doubts.Add(1))
		}
		return earlierDeliveries+doubts >= foreign.MaxFailedDeliveries
	}
	return false
}

// stopwatch adds up the time that the user's code runs. It has a lock because an abandoned handler outlives its call.
type stopwatch struct {
	created time.Time

	mu        sync.Mutex
	total     time.Duration
	since     time.Time
	isRunning bool
}

// set starts or stops the stopwatch. Once ctx has ended it does neither, so that read tells whether the user's code was
// running at that moment.
func (s *stopwatch) set(ctx context.Context, isRunning bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if s.isRunning {
		s.total += now.Sub(s.since)
	}
	if s.since = now; ctx.Err() == nil {
		s.isRunning = isRunning
	}
}

func (s *stopwatch) read() (total time.Duration, isRunning bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isRunning {
		return s.total + time.Since(s.since), true
	}
	return s.total, false
}
