package sim_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// The budgets here are what the documentation promises. README.md names the page for each.
var incidents = []incident{
	{"slow-retries", slowCall, slowRetries},
	{"hung-call", slowCall, oneHungCall},
	{"hung-calls", slowCall, severalHungCalls},
	{"swallowed-timeout", swallowedTimeout, handlerGivesUp},
	{"dead-customer", plannedFailure, deadCustomer},
	{"rate-limit", plannedFailure, rateLimit},
	{"outage", plannedFailure, networkOutage},
	{"unavailable", plannedFailure, unavailableDependency},
	{"locked-row", plannedFailure, lockedRow},
	{"busy-entity", plannedFailure, busyEntity},
	{"bad-batch", plannedFailure, badBatch},
	{"ignored-events", ignoredAroundBatch, ignoredEvents},
	{"remembering-middleware", rememberedEvent, rememberingMiddleware},
	{"killer", killer, killerInMiddleware},
	{"pause", pause, pauseOfSlowGroup},
	{"silent-database", silentDatabase, databaseGoesSilent},
	{"full-pool", slowCall, fullPool},
	{"locked-database", lockedDatabase, databaseIsLocked},
	{"leader-without-broker", noBroker, leaderLosesBroker},
	{"failed-outputs", partialPublish, someOutputsFail},
	{"close", shutdown, closeAfterCommit},
	{"slow-customer", slowCall, slowCustomer},
	{"limited-customer", plannedFailure, limitedCustomer},
	{"recovered-customer", plannedFailure, recoveredCustomer},
	{"slow-broker", slowPublish, slowBroker},
}

const (
	// promptly is the delay of an event that nothing holds up. It covers the assignment of its shard, and latencies.
	promptly = time.Second

	// controlDelay is how soon all instances follow a pause or a rest: "about two seconds".
	controlDelay = 2500 * time.Millisecond
)

// Retries of held messages would fill every worker and connection. On SQLite, a new message waits for one at most.
func slowRetries(p *plan) {
	const retryTime = 3 * time.Second
	p.calmAfter = 12 * time.Second
	p.service.pool, p.service.concurrency = oneOf(p.random, 2, 6, 10), oneOf(p.random, 0, 1, 4, 8)
	p.service.retry.ImmediateAttempts, p.service.breaker.Disabled = 1, true
	for _, e := range p.publish(0, 0, p.failing(errHandler, p.distinct(anyShard, 30))) {
		e.retriesTake = retryTime
	}
	healthy := p.publish(3*time.Second, 8*time.Second, p.distinct(anyShard, 20))
	p.expect(delayAtMost(retryTime+promptly, healthy...), never(standsAside))
}

// More messages than the shard's window pass a call that hangs.
func oneHungCall(p *plan) {
	p.service.concurrency = 2 // The window is 128.
	p.publish(0, 0, taking(p.calmAfter, p.distinct(0, 1)))
	p.expect(delayAtMost(2*promptly, p.publish(time.Second, 4*time.Second, p.distinct(0, 150))...))
}

// Each of the calls gets HandlerTimeout, and is then held.
func severalHungCalls(p *plan) {
	p.service.concurrency, p.service.groups, p.service.timeout = 8, 0, 2*time.Second
	p.publish(0, 0, taking(time.Minute, p.distinct(0, 8)))
	p.expect(delayAtMost(p.service.timeout+promptly, p.publish(0, 0, p.distinct(0, 1))...), func(o outcome) error {
		for _, c := range o.calls {
			if !c.committed && c.took < p.service.timeout-timerSlack {
				return fmt.Errorf("%v was cancelled after %v", c, c.took)
			}
		}
		return nil
	})
}

// A handler stops halfway when Watermill's Timeout middleware expires, and returns nil. Every schedule checks that such
// a call commits nothing.
func handlerGivesUp(p *plan) {
	p.service.batch, p.service.groups, p.service.deadline = false, oneOf(p.random, 8, 50), time.Second
	p.service.retry.ImmediateAttempts = 1
	oneOf(p.random, p.publish(0, 0, p.distinct(0, 10))...).givesUp = true
}

// One customer's host refuses connections. With a breaker key, healthy events wait only until its breaker opens.
func deadCustomer(p *plan) {
	p.service.breakerKey = true
	p.publish(0, 0, ofCustomer("dead", p.failing(errNetwork, p.distinct(0, 50))))
	healthy := p.publish(0, 2*time.Second, p.distinct(0, 5))
	probes := 4*p.instances + 1
	p.expect(delayAtMost(2*promptly, healthy...), callsAtMost(probes, plannedFailure, 3*time.Second, 7*time.Second))
}

// One customer's calls time out, and many of its messages are held. SQLite runs one retry at a time, so another
// customer's retry may wait for a probe, and then for the time that retries owe to new messages.
func slowCustomer(p *plan) {
	const callTime, retryAfter, healthyFrom = 3 * time.Second, time.Second, 25 * time.Second
	p.calmAfter, p.service.breakerKey = time.Minute, true
	p.service.breaker.Threshold, p.service.retry.ImmediateAttempts = 2, 1
	failure := oneOf(p.random, errNetwork, errHandler)
	p.publish(0, 0, ofCustomer("slow", taking(callTime, p.failing(failure, p.distinct(0, 30)))))
	healthy := p.publish(healthyFrom, healthyFrom, p.distinct(anyShard, 1))[0]
	healthy.failure, healthy.failsUntil = middleware.RetryAfter(errHandler, retryAfter), healthyFrom+3*callTime
	p.expect(retriedWithin(retryAfter+2*callTime+promptly, healthy))
}

// One customer responds with 429 and a time. Once its breaker is open, no instance calls it before that time.
func limitedCustomer(p *plan) {
	const silence = 20 * time.Second
	p.calmAfter, p.service.breakerKey = silence, true
	events := ofCustomer("limited", p.failing(middleware.RetryAfter(errHandler, silence), p.distinct(0, 40)))
	p.publish(0, 0, events[:20])
	healthy := p.publish(0, 0, p.distinct(0, 5))
	p.publish(2*promptly, silence, events[20:])
	p.expect(delayAtMost(2*promptly, healthy...), callsAtMost(0, plannedFailure, 2*promptly, silence-timerSlack))
}

// A customer has recovered, and none of its retries is due. An event that is held behind an earlier one makes no call,
// so the next one gets the probe, and closes the breaker.
func recoveredCustomer(p *plan) {
	const later = 15 * time.Second
	p.service.breakerKey, p.service.guard = true, oneOf(p.random, keepOrder, sequence)
	p.service.retry = middleware.RetryPolicy{ImmediateAttempts: 1, InitialBackoff: time.Minute}
	p.calmAfter = 3 * time.Second
	blocked := ofCustomer("acme", p.failing(errNetwork, p.entity(0, 2)))
	p.publish(0, 0, append(ofCustomer("acme", p.failing(errNetwork, p.distinct(0, 9))), blocked[0]))
	p.publish(later, later, blocked[1:])
	p.expect(delayAtMost(promptly, p.publish(later+promptly, later+promptly, ofCustomer("acme", p.distinct(0, 1)))...))
}

// A provider responds with 429 and asks for a rest.
func rateLimit(p *plan) {
	const rest = faultPeriod
	const clockResolution = 2 * time.Millisecond // Other instances read the rest's end from SQLite, in whole milliseconds.
	events := p.publish(0, 5*time.Second, p.failing(restHandler(errHandler, rest), p.distinct(anyShard, 30)))
	p.expect(callsAtMost(0, plannedFailure, controlDelay, rest-clockResolution), holdsAtMost(0, 0, rest),
		delayAtMost(rest+2*controlDelay, events...))
}

// The open breaker lets one message a second into the table, also once every entity is blocked.
func networkOutage(p *plan) {
	const entities, each, open = 12, 6, 2 * time.Second
	p.instances, p.calmAfter = 1, 10*time.Second
	var all [][]*event
	for range entities {
		all = append(all, p.failing(errNetwork, p.entity(anyShard, each)))
	}
	for n := range each {
		at := open
		if n == 0 { // The first events open the breaker.
			at = 0
		}
		for _, events := range all {
			p.publish(at, at, events[n:n+1])
		}
	}
	// One blocked entity is exempt, so that it delays no other.
	p.expect(holdsAtMost(1+int((p.calmAfter-open).Seconds())+each, open, p.calmAfter))
}

// The handler returns ErrUnavailable for every message. They share one backoff.
func unavailableDependency(p *plan) {
	const from, perSecond = 3 * time.Second, 2
	p.service.concurrency, p.service.groups = oneOf(p.random, 2, 8), 0
	p.publish(0, 0, p.failing(deduplicator.ErrUnavailable, p.distinct(anyShard, 50)))
	calls := p.instances * perSecond * int((p.calmAfter - from + time.Second).Seconds())
	p.expect(callsAtMost(calls, plannedFailure, from, p.calmAfter-time.Second), holdsAtMost(0, 0, p.calmAfter))
}

// The handler finds its row locked, and asks for a later attempt so that its shard can go on.
func lockedRow(p *plan) {
	p.service.concurrency = 0
	p.publish(0, 0, p.failing(middleware.RetryAfter(sqliteBusyError{}, p.calmAfter), p.distinct(0, 1)))
	p.expect(delayAtMost(promptly, p.publish(0, 0, p.distinct(0, 3))...))
}

// An entity has more events than single calls can take. One of them is held, and the backlog must drain.
func busyEntity(p *plan) {
	const perSecond, seconds = 40, 5
	p.service.batch, p.service.groups, p.service.guard = true, 500, oneOf(p.random, keepOrder, sequence)
	p.service.retry.ImmediateAttempts, p.callTime = 1, 40*time.Millisecond
	events := p.publish(0, seconds*time.Second, p.entity(0, seconds*perSecond))
	events[0].failure, events[0].failsUntil = errHandler, 500*time.Millisecond
	p.expect(delayAtMost(2*promptly, events[len(events)-perSecond:]...))
}

// Many messages of a batch cannot take effect.
func badBatch(p *plan) {
	p.service.batch, p.service.groups, p.service.blamesRightly = true, 500, true
	p.calmAfter = 4 * time.Second
	if p.service.guard != sequence {
		p.publish(0, 0, p.failing(middleware.Permanent(errPermanent), p.distinct(0, 50)))
	} else { // Every fourth event is of an entity whose first one is late.
		late := p.entity(0, 20)
		p.publish(p.calmAfter, p.calmAfter, late[:1])
		for _, e := range late[1:] {
			p.publish(0, 0, append([]*event{e}, p.distinct(0, 3)...))
		}
		p.publish(0, 0, p.failing(middleware.Permanent(errPermanent), p.distinct(0, 1)))
	}
	p.expect(passesAtMost(4))
}

// A wrapper keeps half of the events from the Batch handler. Batches stay whole.
func ignoredEvents(p *plan) {
	const events = 40
	p.service.batch, p.service.groups, p.service.concurrency = true, 500, 0
	for n, e := range p.publish(0, 0, p.distinct(0, events)) {
		if n%2 == 1 {
			e.ignoredBy = theWrapper
		}
	}
	p.expect(func(o outcome) error {
		if n := len(o.batchTransactions); n > events/4 {
			return fmt.Errorf("%d messages took %d transactions", events, n)
		}
		return nil
	})
}

// A middleware drops the retry of a failed event, which must not count as done. Events that only wait for their turn
// pass it once.
func rememberingMiddleware(p *plan) {
	const callTime = 200 * time.Millisecond
	p.instances, p.calmAfter, p.service.remembers = 1, 4*time.Second, true
	p.service.batch = false
	p.publish(0, 0, p.failing(errHandler, p.distinct(1, 1)))
	healthy := p.publish(0, 0, taking(callTime, p.entity(0, 3)))
	p.expect(delayAtMost(3*callTime+promptly, healthy...))
}

// A message kills the process in a middleware. It is held after five marked crashes, and its shard goes on.
func killerInMiddleware(p *plan) {
	p.instances, p.calmAfter = 1, 20*time.Second
	p.publish(0, 0, p.distinct(0, 1))[0].kills = true
	p.expect(delayAtMost(10*time.Second, p.publish(5*time.Second, 5*time.Second, p.distinct(0, 2))...))
}

// An operator pauses a handler that has become slow, for longer than HandlerTimeout.
func pauseOfSlowGroup(p *plan) {
	const callTime, duration = 500 * time.Millisecond, 7 * time.Second
	p.calmAfter = 2*time.Second + duration
	p.service.batch, p.service.groups, p.service.timeout = false, 50, 3*time.Second
	p.publish(0, 0, p.distinct(0, 20))
	p.publish(time.Second, time.Second, taking(callTime, p.distinct(0, 20)))
	p.at(1500*time.Millisecond, func(w *world) { w.pause(duration) })
	p.expect(callsAtMost(0, pause, controlDelay, duration), never(errorLogged))
}

// The network to the database drops all packets, under load and with a pool of n + 2.
func databaseGoesSilent(p *plan) {
	const workers, silence = 6, 20 * time.Second
	p.calmAfter = time.Second + silence
	p.service.concurrency, p.service.pool = workers, workers+2
	p.publish(0, 3*time.Second, taking(300*time.Millisecond, p.distinct(0, 40)))
	p.at(time.Second, func(w *world) {
		victim := w.broker.owner(0)
		victim.lose(silentDatabase, &victim.silentUntil, silence)
	})
	p.expect(follows(standsAside, silentDatabase, 15*time.Second+maxStep))
}

// Slow handlers use every connection, so that heartbeats get none. The instance is healthy, and keeps its shards.
func fullPool(p *plan) {
	const workers, callTime = 3, 15 * time.Second
	p.service.concurrency, p.service.pool, p.service.maxTransactions = workers, workers, workers
	p.service.groups, p.service.batch = 0, false
	events := p.publish(0, 0, taking(callTime, p.distinct(0, workers)))
	p.expect(never(standsAside), delayAtMost(callTime+promptly, events...))
}

// The polls of idle handlers wait for a lock. Every schedule has the budget for connections.
func databaseIsLocked(p *plan) {
	p.instances, p.service.idleHandlers = 1, 6
	p.service.pool, p.service.maxTransactions = 0, oneOf(p.random, 1, 2, 4)
	p.publish(0, 2*time.Second, p.distinct(anyShard, 5))
	p.at(500*time.Millisecond, func(w *world) {
		w.dbLock <- struct{}{}
		w.reach(lockedDatabase)
		time.AfterFunc(3*time.Second, w.unlockDatabase)
	})
}

// Only the leader cannot publish. The other instance takes the outbox over within a minute.
func leaderLosesBroker(p *plan) {
	p.instances, p.calmAfter = 2, 70*time.Second
	p.dialTime, p.service.batch = oneOf(p.random, 0, time.Second, 5*time.Second, 30*time.Second), p.random.IntN(2) == 0
	p.at(0, func(w *world) { w.instances[0].lose(noBroker, &w.instances[0].noBrokerUntil, p.calmAfter) })
	events := p.publish(time.Second, 2*time.Second, p.distinct(anyShard, oneOf(p.random, 1, 20)))
	p.expect(outputDelayAtMost(time.Minute, events...))
}

// Each publish succeeds, but takes seconds whatever its size. The relay still sends whole batches.
func slowBroker(p *plan) {
	p.service.batch, p.service.groups = true, 500
	p.publishTime = oneOf(p.random, 1200*time.Millisecond, 3*time.Second)
	p.calmAfter = 20 * p.publishTime
	events := p.publish(0, 8*p.publishTime, p.distinct(anyShard, 200))
	p.expect(outputDelayAtMost(4*p.publishTime+promptly, events...))
}

// A few outputs of a large publish fail. Only they are sent again, since the publisher names them.
func someOutputsFail(p *plan) {
	p.instances, p.service.batch, p.service.groups, p.service.itemizes = 1, true, 500, true
	events := p.publish(0, 0, p.distinct(anyShard, 90))
	for n, e := range slices.Backward(events[60:]) {
		if n%6 == 0 {
			e.outputFailure = oneOf(p.random, errRefused, errUnconfirmed)
		}
	}
	p.expect(func(o outcome) error {
		if duplicates := len(o.outputs) - len(events); duplicates > 0 {
			return fmt.Errorf("%d outputs were published twice", duplicates)
		}
		return nil
	})
}

// The service stops right after a commit. Its output is published before the process exits.
func closeAfterCommit(p *plan) {
	p.service.batch = true
	last := p.publish(0, 0, p.distinct(0, 1))[0]
	last.closesRouter = true
	p.expect(func(o outcome) error {
		if o.publishedAt[last] > o.reachedAt[instanceExits] {
			return fmt.Errorf("the output of %v waited for the next start", last)
		}
		return nil
	})
}
