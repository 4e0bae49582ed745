package prefetch

import (
	"slices"
	"time"
)

// completionsPerPermit is how many completed messages let one failed message be retried without a retry slot.
const completionsPerPermit = 10

// slots are a subscription's retry slots. There are as many as there are places, and the places' mutex guards them.
type slots struct {
	taken   int
	queue   []*Slot               // oldest first
	resting map[*Slot]*time.Timer // See [Slot.Free]. It is nil once the subscription has ended.
}

// Slot is a failed message's request for a retry slot, and then the slot itself.
type Slot struct {
	all     *places
	granted chan struct{}
}

// RequestSlot queues for a retry slot. The caller must call Free, whether or not the request was granted.
func (p *Place) RequestSlot() *Slot {
	ps := p.all
	ps.mu.Lock()
	defer ps.mu.Unlock()
	s := &Slot{all: ps, granted: make(chan struct{})}
	ps.slots.queue = append(ps.slots.queue, s)
	ps.grantSlots()
	return s
}

func (ps *places) grantSlots() {
	for len(ps.slots.queue) > 0 && ps.slots.taken < ps.limit {
		close(ps.slots.queue[0].granted)
		ps.slots.queue = slices.Delete(ps.slots.queue, 0, 1)
		ps.slots.taken++
	}
}

// Granted returns a channel that is closed when the message has the slot.
func (s *Slot) Granted() <-chan struct{} { return s.granted }

// Free withdraws the request, or passes the slot on after a rest. It does not wait. A nil Slot ignores it.
func (s *Slot) Free(rest time.Duration) {
	if s == nil {
		return
	}
	s.all.mu.Lock()
	defer s.all.mu.Unlock()
	all := &s.all.slots
	switch at := slices.Index(all.queue, s); {
	case at >= 0:
		all.queue = slices.Delete(all.queue, at, at+1)
	case rest > 0 && all.resting != nil:
		all.resting[s] = time.AfterFunc(rest, func() { s.Free(0) })
	default:
		delete(all.resting, s)
		all.taken--
		s.all.grantSlots()
	}
}

// endRests stops the timers of a subscription that has ended.
func (ps *places) endRests() {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	for _, timer := range ps.slots.resting {
		if timer.Stop() {
			ps.slots.taken--
		}
	}
	ps.slots.resting = nil
}

// Complete notes that the handler has completed the message, which earns a part of a permit.
func (p *Place) Complete() {
	ps := p.all
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if ps.completions++; ps.completions%completionsPerPermit == 0 && len(ps.permits) < min(ps.limit, cap(ps.permits)) {
		ps.permits <- struct{}{}
	}
}

// Permits returns the channel from which a failed message receives a permit. With one, it needs neither a retry slot nor
// its place during its pauses.
func (p *Place) Permits() <-chan struct{} { return p.all.permits }
