package sim_test

import (
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// observations is what the world has seen of the service, with virtual times.
type observations struct {
	calls   []call   // indexed by id
	outputs []output // that the broker has stored, in order

	arrivedAt   map[*event]time.Duration // at the broker, the first time
	committedAt map[*event]time.Duration
	publishedAt map[*event]time.Duration // its first output
	reachedAt   map[situation]time.Duration

	known        map[string]bool // entities that have an effect
	filtered     map[*event]bool // events that the filter has dropped because their entity was not known
	outputFailed map[*event]bool // events whose planned publish failure has occurred

	passes            int // through the middlewares, until the faults are over
	batchTransactions map[*sql.Tx]bool
	statements        map[string]bool // the different ones, if the scenario drops one
	connections       int             // the most that an instance has used at a time
	overdueCommits    int             // whose response came after the store may have stopped waiting
}

func newObservations() observations {
	return observations{
		arrivedAt: map[*event]time.Duration{}, committedAt: map[*event]time.Duration{},
		publishedAt: map[*event]time.Duration{}, reachedAt: map[situation]time.Duration{},
		known: map[string]bool{}, filtered: map[*event]bool{}, outputFailed: map[*event]bool{},
		batchTransactions: map[*sql.Tx]bool{}, statements: map[string]bool{},
	}
}

func (w *world) observe(use func(*observations)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	use(&w.seen)
}

func keepFirst[K comparable](times map[K]time.Duration, key K, now time.Duration) {
	if _, exists := times[key]; !exists {
		times[key] = now
	}
}

func (w *world) reach(s situation) {
	w.observe(func(o *observations) { keepFirst(o.reachedAt, s, w.now()) })
}

func (w *world) noteArrival(e *event) {
	w.observe(func(o *observations) { keepFirst(o.arrivedAt, e, w.now()) })
}

func (w *world) noteConnections(inUse int) {
	w.observe(func(o *observations) { o.connections = max(o.connections, inUse) })
}

func (w *world) recordCall(tx *sql.Tx, msg *message.Message) call {
	c := call{event: w.events[msg.UUID], at: w.now(), tx: tx, attempt: middleware.Attempt(msg.Context())}
	w.observe(func(o *observations) {
		c.id = len(o.calls)
		o.calls = append(o.calls, c)
	})
	return c
}

func (w *world) update(calls []int, change func(*call)) {
	w.observe(func(o *observations) {
		for _, id := range calls {
			change(&o.calls[id])
		}
	})
}

func (w *world) noteCommit(calls []int) {
	w.observe(func(o *observations) {
		for _, id := range calls {
			c := &o.calls[id]
			c.committed, o.known[c.event.entity] = true, true
			keepFirst(o.committedAt, c.event, w.now())
		}
	})
}

func (w *world) noteOutput(out output) {
	w.observe(func(o *observations) {
		o.outputs = append(o.outputs, out)
		keepFirst(o.publishedAt, o.calls[out.call].event, w.now())
	})
}
