package sim_test

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"
)

// incidentInterval is the distance between the seeds of incidents.
const incidentInterval = 8

// incident is one slow or half-failed dependency. It comes without random faults, so that its budgets can be tight.
type incident struct {
	name  string
	fault situation // shows that it has occurred
	plan  func(*plan)
}

// action is something that the world does at a time.
type action struct {
	at time.Duration
	do func(*world)
}

// plan is the scenario of an incident in the making. It starts with random options, which the incident may restrict.
type plan struct {
	scenario
	random   *rand.Rand
	entities int
}

func (i incident) scenario(seed uint64) scenario {
	random := rand.New(rand.NewPCG(seed, 0))
	p := &plan{random: random, scenario: scenario{
		seed: seed, incident: i.name, instances: oneOf(random, 1, 1, 2), calmAfter: faultPeriod,
		statementTime: oneOf(random, 0, time.Millisecond), overlaps: true,
		service: service{
			guard:       oneOf(random, noGuard, keepOrder, keepOrder, sequence, rejectStale),
			groups:      oneOf(random, 0, 0, 8, 50),
			concurrency: oneOf(random, 0, 0, 2, 8),
			batch:       random.IntN(4) == 0,
			decorator:   oneOf(random, noDecorator, derivesContext),
			pool:        oneOf(random, 0, 10),
		},
	}}
	i.plan(p)
	p.warmUp = time.Second
	if p.instances > 1 {
		p.warmUp = 6 * time.Second // An instance that joins others assumes a crash at first.
	}
	slices.SortStableFunc(p.traffic, func(a, b publication) int { return cmp.Compare(a.at, b.at) })
	return p.scenario
}

// anyShard lets the seed choose.
const anyShard = -1

// entity returns the first events of a new entity.
func (p *plan) entity(shard, count int) []*event {
	if shard == anyShard {
		shard = p.random.IntN(shardCount)
	}
	p.entities++
	events := make([]*event, count)
	for n := range events {
		events[n] = newEvent(p.entities*shardCount+shard, n+1)
	}
	return events
}

// distinct returns events of different entities.
func (p *plan) distinct(shard, count int) []*event {
	var events []*event
	for range count {
		events = append(events, p.entity(shard, 1)...)
	}
	return events
}

// publish spreads events evenly over a period, and returns them.
func (p *plan) publish(from, to time.Duration, events []*event) []*event {
	for n, e := range events {
		p.traffic = append(p.traffic, publication{from + (to-from)*time.Duration(n)/time.Duration(len(events)), e})
	}
	return events
}

// failing makes events fail until the faults are over, and returns them.
func (p *plan) failing(failure error, events []*event) []*event {
	for _, e := range events {
		e.failure, e.failsUntil = failure, p.calmAfter
	}
	return events
}

// taking makes each call for the events take d, and returns them.
func taking(d time.Duration, events []*event) []*event {
	for _, e := range events {
		e.takes = d
	}
	return events
}

// ofCustomer gives events one breaker key, and returns them.
func ofCustomer(name string, events []*event) []*event {
	for _, e := range events {
		e.customer = name
	}
	return events
}

func (p *plan) at(at time.Duration, do func(*world)) { p.script = append(p.script, action{at, do}) }

func (p *plan) expect(budgets ...budget) { p.budgets = append(p.budgets, budgets...) }
