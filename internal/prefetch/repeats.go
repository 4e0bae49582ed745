package prefetch

import (
	"errors"

	"github.com/ThreeDotsLabs/watermill"
)

// Guard is what is known about the code that drops a handler's repeated messages. A higher value overrides a lower one.
type Guard int

const (
	// GuardUnseen says that a message has succeeded without meeting such code. A filter may have kept it from that code.
	GuardUnseen Guard = iota + 1

	// GuardAbsent says that the handler has none.
	GuardAbsent

	// GuardPresent says that a message has reached deduplication or stale rejection.
	GuardPresent
)

var errRepeats = errors.New("under Concurrency, Kafka redelivers events that have overtaken an unfinished one after " +
	"each shutdown or rebalance, so this handler will run them again, even after newer ones: add " +
	"middleware.NewDeduplication, or remove the option")

// NoteGuard records what a message has shown about its handler. A nil Place ignores it.
func (p *Place) NoteGuard(guard Guard) {
	if p != nil {
		p.all.mu.Lock()
		defer p.all.mu.Unlock()
		p.all.guard = max(p.all.guard, guard)
	}
}

// warnOfRepeats is called when the shard has been given up.
func (d *dispatcher[T]) warnOfRepeats() {
	repeats := len(d.waiting) - d.unfinished
	if d.concurrency == nil || !d.HasOffsets || repeats == 0 {
		return
	}
	d.places.mu.Lock()
	guard := d.places.guard
	d.places.mu.Unlock()
	if guard == GuardUnseen && defaultDatabase.Load() == nil { // No handler of this process has a transaction.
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
