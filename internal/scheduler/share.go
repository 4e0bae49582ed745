package scheduler

import (
	"cmp"
	"time"
)

const (
	// heldWorkers is how many held messages are retried at a time, unless Concurrency allows more.
	heldWorkers = 16

	// shareDivisor divides the slots into quarters. Held messages are guaranteed one quarter, and must leave another free.
	shareDivisor = 4

	// A peak in the number of slots that live messages use is remembered for one to two times demandWindow.
	demandWindow = time.Second

	// maxSavedTime caps the unused share of time that held messages can save up, and so how long they can keep live
	// messages waiting.
	maxSavedTime = time.Second
)

// Demand is the recent peak in the number of slots that live messages need. A slot is room for one running batch. An
// attempt cannot be preempted, so a slow retry must not take a slot that is free only between two live messages.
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

// HeldLimit returns how many of capacity slots held messages may use. They get the slots that live messages have
// recently left free, minus a quarter of capacity that is kept for new messages, but at least [HeldGuarantee].
func (d *Demand) HeldLimit(capacity int) int {
	quarter := HeldGuarantee(capacity)
	return max(quarter, capacity-quarter-d.recent())
}

// HeldGuarantee returns how many of capacity slots go to held work before live work.
func HeldGuarantee(capacity int) int { return max(1, capacity/shareDivisor) }

// timeShare gives held messages a quarter of the time, when there are too few slots to give them a quarter of the slots.
type timeShare struct {
	balance time.Duration // The slot time that held messages are owed. Negative if they have exceeded their share.
	rate    float64       // The change of balance per unit of time, until the next update.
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
	return min(cmp.Or(s.slots, unlimited), cmp.Or(s.config.Concurrency, unlimited))
}

// updateShare brings the held messages' time balance up to date, and records the current demand of live messages.
func (s *Scheduler[T]) updateShare(now time.Time) {
	live := s.running - s.runningHeld + min(1, len(s.live))
	s.demand.Set(now, live)
	capacity, share := s.capacity(), &s.share
	if capacity >= shareDivisor {
		*share = timeShare{}
		return
	}
	share.advance(now)
	// Without live work, held messages are not charged for their time, and a negative balance recovers to zero.
	share.rate, share.limit = float64(capacity), 0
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
