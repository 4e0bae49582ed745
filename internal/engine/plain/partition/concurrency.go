package partition

import (
	"context"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/plain"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

const (
	warnNoConcurrency = "NewPartitioning's Concurrency has no effect: "

	obstacleNoFailureHandling = "it needs middleware.NewFailureHandling on this handler; add that as the first middleware" +
		deriveContext
	obstacleSubscriber = "it needs a subscriber of broker.Open, amqpshard or kafkashard; pass a Watermill config to " +
		"NewWatermillSubscriber (docs/brokers/watermill.md). A subscriber decorator must derive its context from the " +
		"message's, and one that copies messages must be added with router.AddSubscriberDecorators" + deriveContext
	deriveContext = ". A middleware that sets the message's context must derive it from msg.Context()"

	warnNoKey = "a message has no partition key, no record key and no entity as it arrives, so despite Concurrency it runs " +
		"alone in its shard: let the producer set the entity as the partition key"
	warnOtherEntity = "NewPartitioning has read an entity that is neither the message's partition key nor its record key, " +
		"and that it could not read when the message arrived, so Concurrency can reorder that entity's events: let the " +
		"producer set the entity as the partition key, or let the entity function read the message as it arrives"
)

// askForConcurrency tells the handler's subscription about the option Concurrency. It reports false if the option is
// not set or cannot work. The try may be nil.
func (p *Partitioning) askForConcurrency(ctx context.Context, t *plain.Try, lanes *handlerLanes) bool {
	if p.Concurrency == 0 {
		return false
	}
	switch {
	case routerbind.IsGoChannel(message.SubscriberNameFromCtx(ctx)):
		// GoChannel delivers concurrently by itself, so it needs no warning.
	case t == nil:
		lanes.failures.Warn(warnNoConcurrency + obstacleNoFailureHandling)
	case t.Place == nil:
		lanes.failures.Warn(warnNoConcurrency + obstacleSubscriber)
	case t.Place.Limits.Obstacle != "":
		lanes.failures.Warn(warnNoConcurrency + t.Place.Limits.Obstacle)
	default:
		t.Place.Ask(&lanes.concurrency)
		t.IsConcurrent.Store(true)
		return true
	}
	return false
}

// isOrderedBy reports whether a subscriber that ordered a message by keys has kept it behind its entity's earlier
// messages. A message without keys has waited for all earlier messages. A long or binary entity is encoded when it
// serves as a key.
func isOrderedBy(keys []string, entity string) bool {
	return len(keys) == 0 || slices.Contains(keys, entity) ||
		slices.Contains(keys, executor.PartitionKeyOf(entity)) || slices.Contains(keys, prefetch.OrderKey([]byte(entity)))
}

// entityLocks has a lock for each entity that is in use. The subscriber keeps a shard's events of one entity apart, but not
// those on different shards, nor those whose entity it cannot read.
type entityLocks struct {
	mu   sync.Mutex
	byID map[string]*entityLock
}

type entityLock struct {
	lock  chan struct{}
	users int
}

// use returns an entity's lock, which exists until the matching call of drop.
func (e *entityLocks) use(id string) chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	own := e.byID[id]
	if own == nil {
		own = &entityLock{lock: make(chan struct{}, 1)}
		e.byID[id] = own
	}
	own.users++
	return own.lock
}

func (e *entityLocks) drop(id string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.byID[id].users--; e.byID[id].users == 0 {
		delete(e.byID, id)
	}
}
