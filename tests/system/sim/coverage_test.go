package sim_test

import (
	"slices"
	"testing"
)

// minSchedules is enough to play every incident, and to reach every situation that coverage counts.
const minSchedules = 200

// situation is a fault, or something else that a schedule may reach.
type situation string

const (
	crash    situation = "crash"
	shutdown situation = "graceful shutdown"
	stall    situation = "stall"
	pause    situation = "pause"

	cut              situation = "cut"
	silentConnection situation = "silent connection"
	databaseOutage   situation = "database outage"
	silentDatabase   situation = "silent database"

	graceful situation = "graceful rebalance"
	abrupt   situation = "abrupt rebalance"
	silent   situation = "silent rebalance"
	rewind   situation = "offset rewind"

	noBroker          situation = "no broker"
	slowPublish       situation = "slow publish"
	refusedOutput     situation = "refused output"
	lostOutput        situation = "lost output"
	unconfirmedOutput situation = "unconfirmed output"

	plannedFailure   situation = "planned failure"
	handlerError     situation = "handler error"
	handlerPanic     situation = "handler panic"
	slowCall         situation = "slow call"
	hungCall         situation = "hung call"
	swallowedTimeout situation = "swallowed timeout"
	slowCallback     situation = "slow AfterCommit function"
	callbackPanic    situation = "panic in an AfterCommit function"

	slowMiddleware     situation = "slow middleware"
	errorBeforeHandler situation = "middleware error before the handler"
	errorAfterHandler  situation = "middleware error after the handler"
	replacedContext    situation = "context replaced by a decorator"
	ignoredAroundBatch situation = "event ignored around a batch"

	// Random faults reach these rarely or never. Incidents and budgets use them.
	serializationFailure situation = "serialization failure"
	partialPublish       situation = "partial publish"
	killer               situation = "crash in a middleware"
	rememberedEvent      situation = "second pass taken for a duplicate"
	lockedDatabase       situation = "locked database"
	standsAside          situation = "instance stands aside"
	instanceExits        situation = "instance exits"
	errorLogged          situation = "error in the log"
)

// randomSituations are those that random faults must reach.
var randomSituations = []situation{
	crash, shutdown, stall, pause, cut, silentConnection, databaseOutage, silentDatabase, graceful, abrupt, silent, rewind,
	noBroker, refusedOutput, lostOutput, unconfirmedOutput, plannedFailure, handlerError, handlerPanic, slowCall, hungCall,
	swallowedTimeout, slowCallback, callbackPanic, slowMiddleware, errorBeforeHandler, errorAfterHandler, replacedContext,
	ignoredAroundBatch, standsAside, cancelledInTime, cancelledTooLate, slowPublish,
}

// coverage counts the schedules that reach each situation. Without it, a change that kept groups from forming in the
// simulator, say, would leave them untested and the run green.
type coverage map[situation]int

func (c coverage) count(s situation, reached bool) {
	count := c[s]
	if reached {
		count++
	}
	c[s] = count
}

func (c coverage) add(o outcome) {
	for _, i := range incidents {
		c.count(situation("incident "+i.name), o.scenario.incident == i.name && o.reached(i.fault))
	}
	if o.scenario.incident != "" {
		return
	}
	for _, s := range randomSituations {
		c.count(s, o.reached(s))
	}

	var shared, overtaken, overlapped bool
	for i := 1; i < len(o.effects); i++ {
		shared = shared || o.effects[i].tx == o.effects[i-1].tx
		overlapped = overlapped || o.effects[i].at < o.effects[i-1].at
	}
	for range o.overtakings() {
		overtaken = true
	}
	service := o.scenario.service
	c.count("a group commits", shared && !service.batch)
	c.count("a batch commits", shared && service.batch)
	c.count("keys of a shard run concurrently", overtaken)
	c.count("transactions overlap", overlapped)
	c.count("statements take time", o.scenario.statementTime > 0)
	c.count("the pool is full", service.pool > 0 && o.connections == service.pool)
	c.count("a customer's slow calls fail", slices.ContainsFunc(o.calls, func(c call) bool {
		return c.event.takes > 0 && c.took >= c.event.takes && c.at < c.event.failsUntil
	}))
	c.count("a message is held", len(o.everHeld) > 0)
	c.count("an output is published again", !service.sharedOutput && len(o.outputs) > len(o.effects))
	c.count("an AfterCommit function runs", slices.ContainsFunc(o.calls, func(c call) bool { return c.callbacks > 0 }))
	c.count("the filter's verdict changes", slices.ContainsFunc(o.effects, func(c call) bool { return o.filtered[c.event] }))
}

func (c coverage) check(t *testing.T) {
	t.Helper()
	t.Log(map[situation]int(c))
	for s, count := range c {
		if count == 0 {
			t.Errorf("no schedule reached this: %s", s)
		}
	}
}

func (o outcome) reached(s situation) bool {
	_, reached := o.reachedAt[s]
	return reached
}
