package sim_test

import (
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

const releaseTimeout = 10 * time.Second

// broker has a log with a committed offset for each shard of the input topic.
type broker struct {
	history *history

	mu     sync.Mutex
	shards [shardCount]shard
}

type shard struct {
	log    []*event
	offset int
	lease  *lease // nil if the shard has no owner
}

// lease is the assignment of a shard to a subscriber. Only the current lease can move the offset.
type lease struct {
	owner   *subscriber
	queue   *prefetch.Queue[*event]
	release context.CancelFunc // lets running handlers finish
	revoke  context.CancelFunc // cancels them
}

func (b *broker) publish(e *event) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.history.add("broker receives", e.id)
	s := &b.shards[e.shard]
	s.log = append(s.log, e)
	if s.lease != nil {
		s.lease.queue.Add(e)
	}
}

// offer takes a shard away from an owner that cannot work, and gives a free shard to the candidate.
func (b *broker) offer(number int, candidate *subscriber) {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &b.shards[number]
	switch {
	case s.lease == nil:
		if candidate.wantsShards() {
			b.history.add(candidate.instance.name, "gets shard", strconv.Itoa(number))
			b.assign(s, candidate)
		}
	case s.lease.owner.instance.dead.Load():
		s.lease.revoke()
		s.lease = nil
	case !s.lease.owner.wantsShards():
		s.lease.release()
	}
}

func (b *broker) assign(s *shard, owner *subscriber) {
	valid, revoke := context.WithCancel(context.WithoutCancel(owner.ctx))
	wanted, release := context.WithCancel(owner.ctx)
	l := &lease{owner: owner, release: release, revoke: revoke}
	l.queue = prefetch.NewQueue(owner.subscription, (*event).message, func(e *event) {
		b.mu.Lock()
		defer b.mu.Unlock()
		if s.lease == l && !owner.instance.dead.Load() {
			b.history.add(owner.instance.name, "acks", e.id)
			s.offset++
		}
	})
	passFinished(l.queue)
	l.queue.Add(s.log[s.offset:]...)
	s.lease = l
	owner.leases.Go(func() {
		l.queue.Run(valid, wanted.Done())
		revoke()
		release()
		b.mu.Lock()
		defer b.mu.Unlock()
		if s.lease == l {
			s.lease = nil
		}
	})
}

// rebalance takes a shard from its owner, and reports whether it had one.
func (b *broker) rebalance(number int, kind situation) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &b.shards[number]
	if s.lease == nil {
		return false
	}
	b.history.add("FAULT", string(kind), "of shard", strconv.Itoa(number))
	switch kind {
	case graceful:
		s.lease.release()
	case abrupt:
		s.lease.revoke()
	case silent: // The old owner is not told, and goes on with what it has prefetched.
		s.lease = nil
	case rewind:
		s.lease.revoke()
		s.lease, s.offset = nil, s.offset/2
	}
	return true
}

// owner returns the instance that has a shard, or nil.
func (b *broker) owner(number int) *instance {
	b.mu.Lock()
	defer b.mu.Unlock()
	if l := b.shards[number].lease; l != nil {
		return l.owner.instance
	}
	return nil
}

// unacknowledged describes the first such event of each shard.
func (b *broker) unacknowledged() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	var events []string
	for _, s := range b.shards {
		if s.offset < len(s.log) {
			events = append(events, s.log[s.offset].id+" is not acknowledged")
		}
	}
	return events
}

// subscriber delivers through the same queue as the module's shard subscribers.
type subscriber struct {
	instance      *instance
	subscriptions prefetch.Subscriptions
	subscription  prefetch.Subscription
	ctx           context.Context
	leases        sync.WaitGroup
	open          bool // guarded by the broker's mutex
}

func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	service := s.instance.world.scenario.service
	timeout := service.handlerTimeout()
	if service.noTimeout {
		timeout = noHandlerTimeout
	}
	ctx, subscription, err := s.subscriptions.Begin(ctx, topic, timeout)
	if err != nil {
		return nil, err
	}
	subscription.Patience, subscription.Logger = releaseTimeout, logger{instance: s.instance}
	if service.noPrefetch {
		subscription.Reader = nil
	}
	s.ctx, s.subscription = ctx, subscription
	s.setOpen(true)
	context.AfterFunc(ctx, func() {
		s.setOpen(false)
		s.leases.Wait()
		subscription.Close()
	})
	return subscription.Messages, nil
}

func (s *subscriber) Close() error { return nil }

func (s *subscriber) setOpen(open bool) {
	broker := s.instance.world.broker
	broker.mu.Lock()
	defer broker.mu.Unlock()
	s.open = open
}

func (s *subscriber) wantsShards() bool {
	return s.open && s.instance.running.Load() && !s.standsAside()
}

// standsAside may be called once the instance is running.
func (s *subscriber) standsAside() bool {
	aside, _ := s.subscription.Reader.Aside()
	return aside
}
