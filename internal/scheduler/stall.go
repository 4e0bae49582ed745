package scheduler

import "time"

const (
	// stallThreshold is how many different tasks in a row must be unavailable before they share a backoff.
	stallThreshold = 3

	// maxSharedBackoff also bounds what each unavailable message costs the healthy ones behind it.
	maxSharedBackoff = time.Second
)

// stallGate is one backoff for all tasks while their attempts end as [Unavailable]. Each task also has a backoff of its
// own, but hundreds are prefetched. New tasks and retries are paced apart, so that neither starves the other: it may be
// only some messages that must wait, for a locked row for example.
type stallGate[T any] struct {
	streak   int    // Different tasks that were unavailable in a row.
	since    uint64 // Identifies the streak.
	failures int    // Attempts since the gate has engaged.

	nextNew   time.Time
	nextRetry time.Time
	waiting   []*Task[T] // Their own backoff has ended.
}

func (g *stallGate[T]) engaged() bool { return g != nil && g.streak >= stallThreshold }

func (g *stallGate[T]) backoff() time.Duration {
	return backoff(firstStallBackoff, maxSharedBackoff, 2, g.failures)
}

// gateOf returns the gate of a source, or nil if its backoff stops the whole shard anyway. Held messages have their
// own, so that they cannot slow live ones down.
func (s *Scheduler[T]) gateOf(source *Source[T]) *stallGate[T] {
	switch {
	case source.Origin.isHeld():
		return &s.heldGate
	case s.config.Concurrency > 0:
		return &s.liveGate
	}
	return nil
}

// mustAwaitGate reports whether the next task of a source must wait. A retry has waited at the gate before it got ready.
func (s *Scheduler[T]) mustAwaitGate(now time.Time, source *Source[T]) bool {
	gate := s.gateOf(source)
	return gate.engaged() && source.ready[0].stalls == 0 && !s.reached(now, gate.nextNew)
}

// passGate uses up the budget for a task that starts.
func (s *Scheduler[T]) passGate(now time.Time, task *Task[T]) {
	if gate := s.gateOf(task.source); gate.engaged() && task.stalls == 0 {
		gate.nextNew = now.Add(gate.backoff())
	}
}

// releaseStalled resumes the waiting tasks whose turn has come.
func (s *Scheduler[T]) releaseStalled(now time.Time, gate *stallGate[T]) {
	for len(gate.waiting) > 0 && (!gate.engaged() || s.reached(now, gate.nextRetry)) {
		task := gate.waiting[0]
		gate.waiting = dropFirst(gate.waiting)
		if task.state == delayed {
			gate.nextRetry = now.Add(gate.backoff())
			s.resume(task)
			s.list(task.source)
		}
	}
}

func (g *stallGate[T]) record(task *Task[T], status Status) {
	if g == nil || g.streak == 0 && status != Unavailable {
		return
	}
	switch status {
	case Unavailable:
		if g.engaged() {
			g.failures++
		}
		if task.stalls == 0 || task.stalledSince != g.since {
			task.stalledSince = g.since
			g.streak++
		}
	case Processed, Failed:
		*g = stallGate[T]{since: g.since + 1, waiting: g.waiting}
	case Deferred, Skipped, Stored, Rejected: // The handler was not asked, so another task may ask it.
		g.nextNew, g.nextRetry = time.Time{}, time.Time{}
	}
}
