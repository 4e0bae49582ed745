package scheduler

import "time"

const (
	// heldWorkers is how many held messages are retried at a time, unless Concurrency allows more.
	heldWorkers = 16

	// shareDivisor divides the capacity: a quarter is guaranteed to held work, and a quarter is kept free of it.
	shareDivisor = 4

	// demandWindow is how long a peak of live work counts at least. It counts twice as long at most.
	demandWindow = time.Second

	// maxSavedTime is how much time held work can save up, and so how long it can keep live work waiting.
	maxSavedTime = time.Second
)

// Demand is the recent peak of live work. An attempt cannot be preempted, so a slow retry must not take a slot that is
// free only between two live messages.
type Demand struct {
	current           int
	peak, earlierPeak int
	windowEnd         time.Time
}

// Set records how many slots live work uses or waits for from now on.
func (d *Demand) Set(now time.Time, live int) {
	if !now.Before(d.windowEnd) {
		d.earlierPeak = d.peak
		if now.Sub(d.windowEnd) >= demandWindow {
			d.earlierPeak = d.current
		}
		d.peak, d.windowEnd = d.current, now.Add(demandWindow)
	}
	d.current, d.peak = live, max(d.peak, live)
}

func (d *Demand) recent() int { return max(d.peak, d.earlierPeak) }

// HeldLimit returns how many of capacity slots held work may use: its guaranteed quarter, or all that live work has
// recently left free apart from a quarter for new messages.
func (d *Demand) HeldLimit(capacity int) int {
	quarter := HeldGuarantee(capacity)
	return max(quarter, capacity-quarter-d.recent())
}

// HeldGuarantee returns how many of capacity slots go to held work before live work.
func HeldGuarantee(capacity int) int { return max(1, capacity/shareDivisor) }

// timeShare gives held work its quarter in time where there are too few slots to give it one of them.
type timeShare struct {
	balance time.Duration // What held work is owed, in time of one slot. It is negative after it has had more.
	rate    float64       // How the balance changes until the next update.
	limit   time.Duration // The highest balance.
	updated time.Time
}

func (t *timeShare) advance(now time.Time) {
	if t.rate != 0 {
		t.balance = min(t.limit, t.balance+time.Duration(t.rate*float64(now.Sub(t.updated))))
	}
	t.updated = now
}

// SetSlots says how many transactions the store runs at a time. Zero means no limit.
func (s *Scheduler[T]) SetSlots(slots int) { s.slots = slots }

// capacity returns how many batches can make progress at a time.
func (s *Scheduler[T]) capacity() int {
	const unlimited = 1 << 20
	capacity := unlimited
	if s.slots > 0 {
		capacity = s.slots
	}
	if s.config.Concurrency > 0 {
		capacity = min(capacity, s.config.Concurrency)
	}
	return capacity
}

// updateShare accounts for the time since its last call, and notes what runs and waits from now on.
func (s *Scheduler[T]) updateShare(now time.Time) {
	live := s.running - s.runningHeld + min(1, len(s.live))
	s.demand.Set(now, live)
	capacity, share := s.capacity(), &s.share
	if capacity >= shareDivisor {
		*share = timeShare{}
		return
	}
	share.advance(now)
	share.rate, share.limit = float64(capacity), 0 // Without live work, time is free and pays off debts.
	if live > 0 {
		share.rate = float64(capacity)/shareDivisor - float64(s.runningHeld)
	}
	if live > 0 && len(s.held)+s.runningHeld > 0 {
		share.limit = maxSavedTime
	}
}

// heldGoesFirst reports whether held work has less than its guaranteed share.
func (s *Scheduler[T]) heldGoesFirst() bool {
	return len(s.held) > 0 && !s.breaker.open && s.runningHeld < HeldGuarantee(s.capacity())
}

// hasRoomForHeld reports whether another held batch stays within the bounded share.
func (s *Scheduler[T]) hasRoomForHeld(now time.Time) bool {
	if s.runningHeld >= max(heldWorkers, s.config.Concurrency) {
		return false
	}
	isInDebt := s.share.balance < 0 && s.demand.recent() > 0
	if !isInDebt && s.runningHeld < s.demand.HeldLimit(s.capacity()) {
		return true
	}
	if s.demand.recent() > s.demand.current {
		s.reached(now, s.demand.windowEnd)
	}
	if isInDebt && s.share.rate > 0 {
		s.reached(now, now.Add(time.Millisecond+time.Duration(float64(-s.share.balance)/s.share.rate)))
	}
	return false
}
