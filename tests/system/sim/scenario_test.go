package sim_test

import (
	"cmp"
	"fmt"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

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
	publishTime   time.Duration // what each publish takes until the faults are over, whatever its size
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

func (s service) options() []middleware.PluginOption {
	options := []middleware.PluginOption{middleware.Retry(s.retry), middleware.CircuitBreaker(s.breaker)}
	entity, number := ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number")
	switch s.guard {
	case keepOrder:
		options = append(options, middleware.KeepOrder(entity))
	case sequence:
		options = append(options, middleware.Sequence(entity, number))
	case rejectStale:
		options = append(options, middleware.RejectStale(entity, number))
	default:
		options = append(options, middleware.AnyOrder())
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
