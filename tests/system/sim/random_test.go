package sim_test

import (
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func oneOf[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func randomScenario(seed uint64) scenario {
	random := rand.New(rand.NewPCG(seed, 0))
	// Each kind of fault is off in a third of the schedules, because one kind can mask the damage of another.
	rate := func(highest float64) float64 { return oneOf(random, 0, highest/2, highest) }
	s := scenario{
		seed:      seed,
		instances: oneOf(random, 1, 2, 2, 2),
		calmAfter: faultPeriod,

		statementTime: oneOf(random, 0, time.Millisecond, 5*time.Millisecond),
		overlaps:      random.IntN(2) == 0,
		rates: rates{
			cut: rate(0.12), silence: oneOf(random, 0, 0, 0, 0.02), crash: rate(0.01), stall: rate(0.06),
			handler: rate(0.2), middleware: rate(0.1), publish: rate(0.3), disturbance: rate(0.3),
		},
		service: service{
			guard:       oneOf(random, noGuard, keepOrder, keepOrder, sequence, rejectStale),
			groups:      oneOf(random, 0, 0, 3, 8, 50),
			concurrency: oneOf(random, 0, 0, 0, 1, 2, 2, 8),
			batch:       random.IntN(4) == 0,
			retry: middleware.RetryPolicy{
				ImmediateAttempts: oneOf(random, 0, 0, 1, 2),
				MaxBackoff:        oneOf(random, 0, 500*time.Millisecond, 2*time.Second),
				MaxAttempts:       oneOf(random, 0, 0, 0, 1, 4),
			},
			breaker:      middleware.BreakerPolicy{Threshold: oneOf(random, 0, 1, 2)},
			keys:         oneOf(random, keyPerEntity, keyPerEntity, keyPerShard, arbitraryKeys),
			noPrefetch:   random.IntN(8) == 0,
			sharedOutput: random.IntN(4) == 0,

			pool:            oneOf(random, 0, 0, 2, 4, 10),
			maxTransactions: oneOf(random, 0, 0, 0, 1, 2),
			timeout:         oneOf(random, 0, 2*time.Second, 2*time.Second),
			noTimeout:       random.IntN(8) == 0,
			deadline:        oneOf(random, 0, 0, 0, time.Second),
			breakerKey:      random.IntN(4) == 0,
			decorator:       oneOf(random, noDecorator, noDecorator, derivesContext, replacesContext),
			itemizes:        random.IntN(2) == 0,
		},
	}
	// A dropped event would be a gap in a sequence. And a filter relies on some order among an entity's events.
	hasOrder := s.service.guard != noGuard || s.service.keys != arbitraryKeys
	s.service.filters = s.service.guard != sequence && hasOrder && random.IntN(3) == 0
	// If decoding fails, only the partition key can keep the order.
	s.service.decodes = s.service.keys != arbitraryKeys && random.IntN(3) == 0
	// An instance that joins others assumes a crash at first, and forms no groups.
	if s.instances > 1 && (s.service.groups > 0 || random.IntN(2) == 0) {
		s.warmUp = 6 * time.Second
	}
	s.traffic = randomTraffic(random, s.service)
	if s.service.breakerKey && random.IntN(2) == 0 {
		slowDownCustomer(random, s.traffic)
	}
	return s
}

// slowDownCustomer gives the entities of the first shard one customer, whose calls are slow and fail for a time.
func slowDownCustomer(random *rand.Rand, traffic []publication) {
	takes, until := oneOf(random, 300*time.Millisecond, 3*time.Second), oneOf(random, faultPeriod/2, faultPeriod)
	failure := oneOf(random, errHandler, errNetwork, middleware.RetryAfter(errHandler, 3*time.Second))
	for _, p := range traffic {
		if e := p.event; e.shard == 0 {
			e.customer, e.takes, e.failure, e.failsUntil = "slow", takes, failure, until
		}
	}
}

func randomEvent(random *rand.Rand, service service, entity, number int) *event {
	e := newEvent(entity, number)
	e.encoded = service.decodes
	switch shard := strconv.Itoa(e.shard); service.keys {
	case keyPerShard:
		e.partitionKey = shard
	case arbitraryKeys:
		e.partitionKey = oneOf(random, "", shard+"a", shard+"b", shard+"c", shard+"d")
	}
	if random.IntN(8) == 0 {
		e.failsUntil = time.Duration(random.Int64N(int64(faultPeriod)))
		e.failure = oneOf(random, errHandler, errHandler, errNetwork, errData,
			middleware.RetryAfter(errHandler, time.Second), middleware.Permanent(errPermanent),
			restHandler(errHandler, time.Second), deduplicator.ErrUnavailable)
	}
	if number > 1 && random.IntN(8) == 0 {
		switch {
		case service.filters:
			e.ignoredBy = theFilter
		case service.batch && service.guard != rejectStale: // There it would count as the newest version.
			e.ignoredBy = theWrapper
		}
	}
	return e
}

// randomTraffic returns bursts of events with duplicates. They are out of order unless the guard relies on the broker.
func randomTraffic(random *rand.Rand, service service) []publication {
	var events []*event
	var last [entityCount]int
	for _, n := range random.Perm(entityCount * eventsPerEntity) {
		entity := n % entityCount
		last[entity]++
		events = append(events, randomEvent(random, service, entity, last[entity]))
		if random.IntN(5) == 0 {
			events = append(events, oneOf(random, events...))
		}
	}
	if service.guard != keepOrder {
		for range oneOf(random, 2, len(events)) {
			a, b := random.IntN(len(events)), random.IntN(len(events))
			events[a], events[b] = events[b], events[a]
		}
	}

	traffic := make([]publication, len(events))
	var at time.Duration
	for i, e := range events {
		if random.IntN(6) == 0 {
			at += time.Duration(random.Int64N(int64(faultPeriod / 5)))
		}
		traffic[i] = publication{at, e}
	}
	return traffic
}
