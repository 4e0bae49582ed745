package sim_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

const (
	startGap      = 100 * time.Millisecond // between the instances of an incident, so that the first is the leader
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

	script   []action      // what is left of the scenario's
	resumeAt time.Duration // when the operator ends a pause; 0 if there is none

	mu   sync.Mutex
	seen observations
}

func newWorld(t *testing.T, db *database, s scenario, h *history) *world {
	h.start = time.Now().Add(s.warmUp)
	w := &world{
		t: t, scenario: s, events: map[string]*event{}, dice: newDice(s.seed),
		history: h, broker: &broker{history: h}, db: db, dbLock: make(chan struct{}, 1),
		script: s.script, seen: newObservations(),
	}
	for _, p := range s.traffic {
		w.events[p.event.id] = p.event
	}
	return w
}

func (w *world) now() time.Duration { return time.Since(w.history.start) }
func (w *world) isCalm() bool       { return w.now() < 0 || w.now() >= w.scenario.calmAfter }

// run plays the scenario until all work is done or overdue.
func (w *world) run() outcome {
	for range w.scenario.instances {
		w.instances = append(w.instances, w.startInstance())
		if w.scenario.incident != "" {
			time.Sleep(startGap)
		}
	}
	time.Sleep(-w.now())
	random := rand.New(rand.NewPCG(w.scenario.seed, 1))
	for _, p := range w.scenario.traffic {
		for w.now() < p.at {
			w.step(random)
		}
		w.noteArrival(p.event)
		w.broker.publish(p.event)
	}
	deadline := max(w.now(), w.scenario.calmAfter) + recoveryLimit
	pending := w.pending()
	for len(pending)+len(w.script) > 0 && w.now() < deadline && !w.t.Failed() {
		w.step(random)
		pending = w.pending()
	}
	w.stopInstances()
	return w.outcome(pending)
}

// step lets some time pass, and then acts as the environment: supervisor, group coordinator and operator.
func (w *world) step(random *rand.Rand) {
	time.Sleep(time.Duration(random.Int64N(int64(maxStep))))
	for len(w.script) > 0 && w.script[0].at <= w.now() {
		w.script[0].do(w)
		w.script = w.script[1:]
	}
	w.resumeIfDue()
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
		} else if i.running.Load() && i.subscriber.standsAside() {
			w.reach(standsAside)
		}
	}
	for shard := range shardCount {
		w.broker.offer(shard, oneOf(random, w.instances...).subscriber)
	}
}

func (w *world) disturb(random *rand.Rand) {
	victim := oneOf(random, w.instances...)
	kind := oneOf(random, graceful, abrupt, silent, silent, rewind, crash, shutdown, databaseOutage, silentDatabase, noBroker, pause)
	duration := w.dice.upTo(maxStall, decision{who: victim.name, what: string(kind)})
	switch {
	case kind == graceful, kind == abrupt, kind == silent, kind == rewind:
		if w.broker.rebalance(random.IntN(shardCount), kind) {
			w.reach(kind)
		}
	case !victim.running.Load():
	case kind == crash:
		victim.record(crash, "")
		victim.crash()
	case kind == shutdown:
		victim.record(shutdown, "")
		victim.shutDown()
	case kind == databaseOutage:
		victim.lose(kind, &victim.offlineUntil, duration)
	case kind == silentDatabase:
		victim.lose(kind, &victim.silentUntil, duration)
	case kind == noBroker:
		victim.lose(kind, &victim.noBrokerUntil, duration)
	case kind == pause:
		w.pause(duration / 2)
	}
}

func (w *world) startInstance() *instance {
	w.started++
	ctx, shutDown := context.WithCancel(w.t.Context())
	i := &instance{world: w, name: "i" + strconv.Itoa(w.started), shutDown: shutDown, crashed: make(chan struct{})}
	i.subscriber = &subscriber{instance: i}
	w.goroutines.Go(func() {
		defer shutDown()
		err := i.run(ctx)
		w.history.addEntry(entry{words: []string{i.name, "exits"}, err: err})
		w.reach(instanceExits)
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
	if !w.tryLockDatabase() {
		return []string{"a transaction is open"}
	}
	defer w.unlockDatabase()
	return append(w.pendingReminders(), column[string](w.db, `SELECT uuid || ' is held as ' || reason FROM held_messages
		UNION ALL SELECT uuid || ' is in the outbox' FROM output_messages`)...)
}
