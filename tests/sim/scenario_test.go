package sim_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Random scenarios are small: many short schedules find more than a few long ones, and their histories are readable.
const (
	shardCount      = 2
	entityCount     = 4
	eventsPerEntity = 5
	faultPeriod     = 8 * time.Second // longer than it takes instances to give up on a silent one
)

// scenario is the input of one schedule.
type scenario struct {
	seed      uint64
	instances int
	warmUp    time.Duration // how long instances run undisturbed before time 0
	service   service
	rates     rates
	traffic   []publication // in the order of time
	calmAfter time.Duration // when faults and planned failures are over

	statementTime time.Duration // the longest that a statement takes
	callTime      time.Duration // what each call of a Batch handler takes, whatever its size
	dialTime      time.Duration // what a publish takes to fail without the broker
	overlaps      bool          // other transactions run while a handler waits

	dropsStatement int // the connection goes silent at the nth different statement outside transactions

	incident string   // empty for a schedule of random faults
	script   []action // in the order of time
	budgets  []budget
}

// service is how all instances are configured.
type service struct {
	guard        guard
	groups       int  // 0 is off
	concurrency  int  // 0 is off
	batch        bool // the handler is a middleware.Batch, and publishes through an Outbox
	retry        middleware.RetryPolicy
	breaker      middleware.BreakerPolicy
	keys         partitioning
	decodes      bool // the entity can be read only after a middleware
	noPrefetch   bool // the subscriber delivers one message of a shard at a time, as Watermill's own do
	sharedOutput bool // each effect has a second output, for an entity that all shards share

	pool            int           // 0 is unlimited
	maxTransactions int           // 0 is the default
	idleHandlers    int           // further ones, without traffic
	timeout         time.Duration // the subscriber's HandlerTimeout; 0 is 30 s
	noTimeout       bool          // the subscriber has no HandlerTimeout after all
	deadline        time.Duration // of Watermill's Timeout middleware; 0 is off
	breakerKey      bool          // each customer has a circuit breaker
	filters         bool          // a middleware drops the events of an entity that has had no first one
	remembers       bool          // a middleware lets each event pass once, until the faults are over
	decorator       decorator
	blamesRightly   bool // a Batch handler always names the message that failed
	itemizes        bool // the publisher's errors say what became of each message
}

func (s service) handlerTimeout() time.Duration { return cmp.Or(s.timeout, 30*time.Second) }

type guard string

const (
	noGuard     guard = "none"
	keepOrder   guard = "KeepOrder"
	sequence    guard = "Sequence"
	rejectStale guard = "RejectStale"
)

// partitioning is how the producer chooses partition keys. An entity's events always go to one shard.
type partitioning string

const (
	keyPerEntity  partitioning = "per entity"
	keyPerShard   partitioning = "per shard"
	arbitraryKeys partitioning = "arbitrary" // they differ within an entity, and some events have none
)

// rates are the probabilities of faults, per opportunity.
type rates struct{ cut, silence, crash, stall, handler, middleware, publish, disturbance float64 }

type event struct {
	id, entity   string
	number       int // within its entity, from 1
	shard        int
	partitionKey string
	encoded      bool
	failsUntil   time.Duration
	failure      error // what the handler returns until then

	customer      string
	takes         time.Duration // each call, until the faults are over
	retriesTake   time.Duration // the same, for all attempts but the first
	ignoredBy     ignorer
	kills         bool  // the process, in a middleware, until the faults are over
	givesUp       bool  // its first call waits for the end of its context, and returns nil
	closesRouter  bool  // once it is committed
	outputFailure error // of the first attempt to publish its output
}

// publication puts an event on the broker. An event with several of them has duplicates.
type publication struct {
	at    time.Duration
	event *event
}

func newEvent(entity, number int) *event {
	name := "e" + strconv.Itoa(entity)
	return &event{
		id: name + "-" + strconv.Itoa(number), entity: name, number: number,
		shard: entity % shardCount, partitionKey: name, customer: name,
	}
}

func (e *event) String() string { return e.id }

func (e *event) message() *message.Message {
	msg := message.NewMessage(e.id, []byte(e.id))
	if !e.encoded {
		msg.Metadata.Set("entity", e.entity)
	}
	msg.Metadata.Set("number", strconv.Itoa(e.number))
	msg.Metadata.Set("customer", e.customer)
	if e.partitionKey != "" {
		msg.Metadata.Set(ordering.PartitionKeyMetadata, e.partitionKey)
	}
	return msg
}

func (s scenario) String() string {
	return fmt.Sprintf("seed %d, %s, %d instances, service %+v, rates %+v, statements up to %v, overlaps %v",
		s.seed, cmp.Or(s.incident, "random faults"), s.instances, s.service, s.rates, s.statementTime, s.overlaps)
}

func (s service) options() []middleware.Option {
	options := []middleware.Option{middleware.Retry(s.retry), middleware.CircuitBreaker(s.breaker)}
	entity, number := ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number")
	switch s.guard {
	case keepOrder:
		options = append(options, middleware.KeepOrder(entity))
	case sequence:
		options = append(options, middleware.Sequence(entity, number))
	case rejectStale:
		options = append(options, middleware.RejectStale(entity, number))
	}
	if s.groups > 0 {
		options = append(options, middleware.Groups(s.groups))
	}
	if s.concurrency > 0 {
		options = append(options, middleware.Concurrency(s.concurrency))
	}
	if s.breakerKey {
		options = append(options, breakerPerCustomer())
	}
	return options
}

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
	return s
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
