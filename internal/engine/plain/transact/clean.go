package transact

import (
	"context"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

// cleanTimeout ends a run on a connection that no longer answers. Each batch of deletions is durable by itself.
const cleanTimeout = 10 * time.Minute

// Cleaner deletes old keys for as long as a Router has a subscription. It adds no handler, because that would keep the
// Router from closing when the other handlers have stopped.
//
// It cleans only the handlers whose messages have reached its store. Any other handler of the Router may belong to a
// second store on the same tables, which keeps its keys for longer.
type Cleaner struct {
	Store  *core.Store
	Logger watermill.LoggerAdapter

	mu            sync.Mutex
	subscriptions int
	stop          func()
}

// Decorate is a [message.SubscriberDecorator].
func (c *Cleaner) Decorate(subscriber message.Subscriber) (message.Subscriber, error) {
	return &cleaningSubscriber{Subscriber: subscriber, cleaner: c, leave: func() {}}, nil
}

// join counts a subscription, and starts the cleaning for the first one. When the last subscription calls leave, that
// call stops the cleaning and waits for it to end.
func (c *Cleaner) join() (leave func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.subscriptions++; c.subscriptions == 1 {
		c.Store.Retention().ExpectCleaning()
		c.stop = async.Background(context.Background(), c.run)
	}
	return sync.OnceFunc(func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.subscriptions--; c.subscriptions == 0 {
			c.stop()
		}
	})
}

// run cleans each handler soon after its first message, and then once per [checkInterval].
func (c *Cleaner) run(ctx context.Context) {
	turns := quiet.Rate{Window: checkInterval}
	for async.Pause(ctx, time.Second) {
		for _, handler := range c.Store.Retention().PlainHandlers() {
			if turns.Allow(handler) {
				c.clean(ctx, handler)
			}
		}
	}
}

func (c *Cleaner) clean(ctx context.Context, handler string) {
	bounded, cancel := context.WithTimeout(ctx, cleanTimeout)
	defer cancel()
	deleted, err := c.Store.Clean(bounded, handler)
	if isUnfinished := bounded.Err() != nil && deleted > 0; err != nil && ctx.Err() == nil && !isUnfinished {
		c.Logger.Error("Can't delete old keys", err, watermill.LogFields{"handler": handler})
	}
}

// cleaningSubscriber keeps the [Cleaner] running while one handler is subscribed. That handler calls Subscribe before
// Close can be called.
type cleaningSubscriber struct {
	message.Subscriber
	cleaner *Cleaner
	leave   func()
}

func (s *cleaningSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	messages, err := s.Subscriber.Subscribe(ctx, topic)
	if err == nil {
		s.leave = s.cleaner.join()
		context.AfterFunc(ctx, s.leave)
	}
	return messages, err
}

func (s *cleaningSubscriber) Close() error {
	defer s.leave()
	return s.Subscriber.Close()
}
