package sim_test

import (
	"context"
	"database/sql"
	"errors"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	maxStep       = 300 * time.Millisecond
	recoveryLimit = 5 * time.Minute // for all work to be done, from the last fault
	shutdownLimit = 2 * time.Minute // for routers to stop, and again for the goroutines that they leave behind
)

// world is one schedule in progress. It lives in a synctest bubble.
type world struct {
	t        *testing.T
	scenario scenario
	events   map[string]*event
	dice     *dice
	history  *history
	broker   *broker
	db       *database
	dbLock   chan struct{} // not a mutex, because virtual time stops while a goroutine waits for one

	instances  []*instance // the current ones
	started    int
	goroutines sync.WaitGroup
	crashes    atomic.Int64

	mu    sync.Mutex
	calls []call // indexed by id
}

func newWorld(t *testing.T, db *database, s scenario, h *history) *world {
	h.start = time.Now().Add(s.warmUp)
	w := &world{
		t: t, scenario: s, events: map[string]*event{}, dice: newDice(s.seed),
		history: h, broker: &broker{history: h}, db: db, dbLock: make(chan struct{}, 1),
	}
	for _, p := range s.traffic {
		w.events[p.event.id] = p.event
	}
	return w
}

func (w *world) now() time.Duration { return time.Since(w.history.start) }
func (w *world) isCalm() bool       { return w.now() < 0 || w.now() >= w.scenario.calmAfter }

func (w *world) recordCall(tx *sql.Tx, msg *message.Message) call {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := call{id: len(w.calls), event: w.events[msg.UUID], at: w.now(), tx: tx, attempt: middleware.Attempt(msg.Context())}
	w.calls = append(w.calls, c)
	return c
}

// run plays the scenario until all work is done or overdue.
func (w *world) run() outcome {
	for range w.scenario.instances {
		w.instances = append(w.instances, w.startInstance())
	}
	time.Sleep(w.scenario.warmUp)
	random := rand.New(rand.NewPCG(w.scenario.seed, 1))
	for _, p := range w.scenario.traffic {
		for w.now() < p.at {
			w.step(random)
		}
		w.broker.publish(p.event)
	}
	deadline := max(w.now(), w.scenario.calmAfter) + recoveryLimit
	pending := w.pending()
	for len(pending) > 0 && w.now() < deadline && !w.t.Failed() {
		w.step(random)
		pending = w.pending()
	}
	w.stopInstances()

	result := outcome{
		scenario: w.scenario, pending: pending, calls: w.calls, outputs: w.broker.outputs, everHeld: map[*event]bool{},
	}
	for _, id := range column[int64](w.db, "SELECT call FROM effects ORDER BY rowid") {
		result.effects = append(result.effects, w.calls[id])
	}
	for _, id := range column[string](w.db, "SELECT uuid FROM ever_held") {
		result.everHeld[w.events[id]] = true
	}
	return result
}

// step lets some time pass, and then acts as the environment: supervisor, group coordinator and operator.
func (w *world) step(random *rand.Rand) {
	time.Sleep(time.Duration(random.Int64N(int64(maxStep))))
	if w.isCalm() {
		time.Sleep(maxStep)
		if err := w.retryParked(w.t.Context()); err != nil {
			w.history.add("operator fails:", err.Error())
		}
	} else if random.Float64() < w.scenario.rates.disturbance {
		w.disturb(random)
	}
	for n, i := range w.instances {
		if i.dead.Load() {
			w.instances[n] = w.startInstance()
		}
	}
	for shard := range shardCount {
		w.broker.offer(shard, oneOf(random, w.instances...).subscriber)
	}
}

func (w *world) disturb(random *rand.Rand) {
	victim, kind := oneOf(random, w.instances...), random.IntN(8)
	switch {
	case kind > 2:
		w.broker.rebalance(random.IntN(shardCount), oneOf(random, graceful, abrupt, silent, silent, rewind))
	case !victim.running.Load():
	case kind == 0:
		w.history.add("FAULT", victim.name, "crash")
		victim.crash()
	case kind == 1:
		w.history.add("FAULT", victim.name, "graceful shutdown")
		victim.shutDown()
	case kind == 2:
		outage := w.dice.upTo(maxStall, decision{who: victim.name, what: "outage"})
		w.history.add("FAULT", victim.name, "loses the database for", outage.String())
		victim.offlineUntil.Store(time.Now().Add(outage).UnixNano())
	}
}

func (w *world) startInstance() *instance {
	w.started++
	ctx, shutDown := context.WithCancel(w.t.Context())
	i := &instance{world: w, name: "i" + strconv.Itoa(w.started), shutDown: shutDown}
	i.subscriber = &subscriber{instance: i}
	w.goroutines.Go(func() {
		defer shutDown()
		err := i.run(ctx)
		w.history.addEntry(entry{words: []string{i.name, "exits"}, err: err})
		if ctx.Err() == nil && !errors.Is(err, deduplicator.ErrUnavailable) {
			w.t.Errorf("%s stopped by itself: %v", i.name, err)
		}
	})
	return i
}

func (w *world) stopInstances() {
	w.history.add("all instances shut down")
	for _, i := range w.instances {
		// Watermill leaks a goroutine if a Router is cancelled while it starts.
		for !i.running.Load() && !i.dead.Load() {
			time.Sleep(maxLatency)
		}
		i.shutDown()
	}
	overdue := time.AfterFunc(shutdownLimit, func() { abort(w.scenario, w.history, "a router does not shut down") })
	w.goroutines.Wait()
	overdue.Stop()
	time.Sleep(shutdownLimit) // synctest reports any goroutine that is left after this.
}

// pending describes work that is not done. It looks in the direction in which work moves, so it cannot miss any.
func (w *world) pending() []string {
	if events := w.broker.unacknowledged(); len(events) > 0 {
		return events
	}
	select {
	case w.dbLock <- struct{}{}:
		defer func() { <-w.dbLock }()
	default:
		return []string{"a transaction is open"}
	}
	return column[string](w.db, `SELECT uuid || ' is held as ' || reason FROM held_messages
		UNION ALL SELECT uuid || ' is in the outbox' FROM output_messages`)
}
