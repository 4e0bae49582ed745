package broker

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// ForGroup returns a subscriber for another consumer group of the same service, such as one for each cqrs handler. Group
// is the whole name, under the rules of Config.Group, which it may equal. ForGroup does not connect, and its errors match
// [ordering.ErrInvalidOption].
//
// If types are given, a message whose Config.MessageType is none of them is acked, and reaches no middleware or handler.
// A message without a type is delivered. Give no types for a topic that has only one, so that a renamed type fails
// instead of being skipped. A skipped message keeps its turn in the shard, so it needs a partition key too.
//
// The result belongs to the subscriber of [Open], whose Ready and Close cover it. Ready fails until the result has
// subscribed or is closed. The result's Close ends only its own subscriptions. The poison queue remains that of
// Config.Group, and the [PoisonQueue] of that group requeues the dead letters of all.
//
// Subscribing to a topic twice in one group gives [ordering.ErrSubscribed], whatever the types.
func (s *Subscriber) ForGroup(group string, types ...string) (*Subscriber, error) {
	switch err := checkName("the group of ForGroup", group, maxGroupLength); {
	case err != nil:
		return nil, err
	case s.service.group == "":
		return nil, errNoGroup
	case len(types) > 0 && s.service.typeOf == nil:
		return nil, invalid("ForGroup has types, but Config.MessageType is nil: set it, such as to a cqrs marshaler's NameFromMessage")
	case slices.Contains(types, ""):
		return nil, invalid("ForGroup has an empty type: name the type, or give none to receive all")
	}
	derived := &groupSubscriber{
		shardSubscriber: s.service.subscriber, service: s.service,
		group: group, types: slices.Clone(types), closed: make(chan struct{}),
	}
	s.service.unstarted.Store(derived, group)
	return &Subscriber{shards: derived, system: s.system, service: s.service}, nil
}

// service is what the subscriber of [Open] shares with those of [Subscriber.ForGroup].
type service struct {
	group      string
	subscriber shardSubscriber
	backend    backend
	typeOf     func(*message.Message) string
	logger     watermill.LoggerAdapter

	unstarted    sync.Map // The group of each groupSubscriber that has yet to subscribe.
	knownTypes   sync.Map // Each topicType that a subscription lists, or that has been logged.
	poisonTopics sync.Map
	loggedTypes  atomic.Int32
}

// checkStarted waits for all groups, because a Router subscribes one by one, and the first can be ready before the next begins.
func (s *service) checkStarted() error {
	for _, group := range s.unstarted.Range {
		return fmt.Errorf("broker: group %q has not subscribed yet: run its handler, or close its subscriber", group)
	}
	return nil
}

type topicType struct{ topic, name string }

// maxLoggedTypes bounds the log and the memory, because types come from messages.
const maxLoggedTypes = 100

// logUnknownType leaves a trace of a type that no handler takes, which may be a renamed one.
func (s *service) logUnknownType(topic, name string) {
	for group := range s.unstarted.Range { // Its topic is not known yet.
		if g, ok := group.(*groupSubscriber); ok && slices.Contains(g.types, name) {
			return
		}
	}
	id := topicType{topic, name}
	if _, isKnown := s.knownTypes.Load(id); isKnown || s.loggedTypes.Load() >= maxLoggedTypes {
		return
	}
	if _, isKnown := s.knownTypes.LoadOrStore(id, true); !isKnown {
		s.loggedTypes.Add(1)
		s.logger.Info("Messages of a type that no group lists are skipped", watermill.LogFields{"topic": topic, "type": text.ID(name)})
	}
}

// groupSubscriber subscribes through the service's subscriber. That one therefore knows every subscription, and goes on
// watching the poison queue although its own group may read nothing.
type groupSubscriber struct {
	shardSubscriber
	service *service
	group   string
	types   []string

	mu      sync.Mutex // orders running.Add before its Wait
	closed  chan struct{}
	running sync.WaitGroup
}

func (g *groupSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if _, isPoison := g.service.poisonTopics.Load(topic); isPoison && g.group == g.service.group && len(g.types) > 0 {
		return nil, invalid("Config.Group would ack the dead letters of other types unread: give this handler its own group")
	}
	ctx, end, err := g.begin(ctx)
	if err != nil {
		return nil, err
	}
	if g.group != g.service.group {
		ctx = prefetch.SubscribeAs(ctx, g.origin())
	}
	all, err := g.shardSubscriber.Subscribe(ctx, topic)
	if err != nil {
		end()
		return nil, err
	}
	for _, name := range g.types {
		g.service.knownTypes.Store(topicType{topic, name}, true)
	}
	g.service.unstarted.Delete(g)
	selected := make(chan *message.Message)
	go func() {
		defer end()
		defer close(selected)
		for msg := range all {
			g.pass(topic, msg, selected)
		}
	}()
	return selected, nil
}

// begin returns a context that Close cancels. Close then waits for the call of end.
func (g *groupSubscriber) begin(ctx context.Context) (_ context.Context, end func(), _ error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if async.IsClosed(g.closed) {
		return nil, nil, ordering.ErrClosed
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	g.running.Go(func() {
		select {
		case <-g.closed:
		case <-ended:
		}
		cancel()
		<-ended
	})
	return ctx, func() { close(ended) }, nil
}

func (g *groupSubscriber) origin() envelope.Origin {
	if systemOf(g.service.backend) == envelope.RabbitMQ {
		return envelope.Origin{Group: queueGroup(g.group), Service: g.service.group}
	}
	return envelope.Origin{Group: g.group, Service: g.service.group}
}

func (g *groupSubscriber) pass(topic string, msg *message.Message, to chan<- *message.Message) {
	if name := g.typeOf(msg); name != "" && !slices.Contains(g.types, name) {
		g.service.logUnknownType(topic, name)
		msg.Ack()
		return
	}
	ctx := msg.Context()
	if !prefetch.IsReleasing(ctx) { // Otherwise it could overtake a message that was nacked below.
		select {
		case to <- msg:
			return
		case <-prefetch.Releasing(ctx):
		case <-ctx.Done():
		}
	}
	prefetch.Keep(ctx) // Nobody may be reading any more, and the shard waits for an ack or nack.
	msg.Nack()
}

// typeOf returns "" if the type does not matter, or cannot be read.
func (g *groupSubscriber) typeOf(msg *message.Message) string {
	if len(g.types) == 0 {
		return ""
	}
	defer func() { _ = recover() }() // The handler's middlewares deal with a malformed message.
	return g.service.typeOf(msg)
}

func (g *groupSubscriber) SubscribeInitialize(topic string) error {
	if async.IsClosed(g.closed) {
		return ordering.ErrClosed
	}
	_, err := declareForGroup(g.service.backend, g.group, []string{topic}, g.service.logger)
	return err
}

func (g *groupSubscriber) Ready(ctx context.Context) error {
	if async.IsClosed(g.closed) {
		return ordering.ErrClosed
	}
	return g.shardSubscriber.Ready(ctx)
}

func (g *groupSubscriber) Close() error {
	g.service.unstarted.Delete(g)
	g.mu.Lock()
	if !async.IsClosed(g.closed) {
		close(g.closed)
	}
	g.mu.Unlock()
	g.running.Wait()
	return nil
}
