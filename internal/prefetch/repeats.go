package prefetch

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill"
)

// Guard says whether a handler is known to have deduplication or stale rejection, which drop redelivered messages. A
// higher value overrides a lower one.
type Guard int

const (
	// GuardUnseen says that a message has succeeded without reaching deduplication or stale rejection. The handler may
	// still have them, behind a filter.
	GuardUnseen Guard = iota + 1

	// GuardAbsent says that the handler has neither deduplication nor stale rejection.
	GuardAbsent

	// GuardPresent says that a message has reached deduplication or stale rejection.
	GuardPresent
)

var errRepeats = errors.New("under Concurrency, Kafka redelivers events that have overtaken an unfinished one after " +
	"each shutdown or rebalance, so this handler will run them again, even after newer ones: add " +
	"middleware.NewDeduplication, or remove the option")

// NoteGuard records whether a message has met deduplication or stale rejection. A nil Place ignores it.
func (p *Place) NoteGuard(guard Guard) {
	if p != nil {
		p.all.mu.Lock()
		defer p.all.mu.Unlock()
		p.all.guard = max(p.all.guard, guard)
	}
}

// warnOfRepeats is called when the shard has been given up. It logs if the broker will redeliver finished messages to a
// handler that may not deduplicate them.
func (d *dispatcher[T]) warnOfRepeats() {
	repeats := len(d.waiting) - d.unfinished
	if d.concurrency == nil || !d.HasOffsets || repeats == 0 {
		return
	}
	d.places.mu.Lock()
	guard := d.places.guard
	d.places.mu.Unlock()
	if guard == GuardUnseen && defaultDatabase.Load() == nil {
		// No handler of this process has a transactional middleware, so none can be behind a filter.
		guard = GuardAbsent
	}
	fields := watermill.LogFields{"handler": d.concurrency.Handler, "shard": d.Number, "events": repeats}
	switch {
	case guard == GuardAbsent && d.warned.First(errRepeats.Error()):
		d.concurrency.Logger.Error("Check the set-up", errRepeats, fields)
	case guard == GuardUnseen:
		d.concurrency.Logger.Info("Finished events will be redelivered, and run again unless they are deduplicated", fields)
	}
}
