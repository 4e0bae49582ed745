package middleware_test

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These tests are about the context with which the plugin subscribes. It asks this module's subscribers to prefetch, and
// users' code can pass it on to messages and to other subscribers.

// rebasing is a subscriber decorator that gives the messages which replace returns the context of Subscribe.
type rebasing struct {
	message.Subscriber
	replace func(*message.Message) *message.Message
}

func (s rebasing) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	return replacing{s.Subscriber, func(msg *message.Message) *message.Message {
		replaced := s.replace(msg)
		replaced.SetContext(ctx)
		return replaced
	}}.Subscribe(ctx, topic)
}

// merged is a subscriber that delivers the messages of several others.
type merged []message.Subscriber

func (m merged) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	out := make(chan *message.Message)
	var sources sync.WaitGroup
	for _, source := range m {
		in, err := source.Subscribe(ctx, topic)
		if err != nil {
			return nil, err
		}
		sources.Go(func() {
			for msg := range in {
				out <- msg
			}
		})
	}
	go func() { sources.Wait(); close(out) }()
	return out, nil
}

func (m merged) Close() error {
	for _, source := range m {
		_ = source.Close() // The brokers in memory return no error.
	}
	return nil
}

// standIn returns a copy of msg with the given UUID, and passes the copy's ack or nack back.
func standIn(msg *message.Message, uuid string) *message.Message {
	other := msg.Copy()
	other.UUID = uuid
	go func() {
		select {
		case <-other.Acked():
			msg.Ack()
		case <-other.Nacked():
			msg.Nack()
		}
	}()
	return other
}

// sendOneOrder sends events of one entity, and adds a middleware that the later ones pass faster.
func (r *rig) sendOneOrder(broker *aheadtest.Broker, ids string) {
	for _, id := range strings.Fields(ids) {
		broker.Send(keyedEvent{id: id, order: "order", partitionKey: "order"}.message())
	}
	r.router.AddMiddleware(before(func(msg *message.Message) error {
		time.Sleep(time.Duration('z'-msg.Metadata["event_id"][0]) * time.Millisecond)
		return nil
	}))
}

func TestOrderHoldsBehindADecoratorThatUsesTheContextOfSubscribe(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		replace func(*message.Message) *message.Message
		warns   bool
	}{
		"in place":  {replace: func(msg *message.Message) *message.Message { return msg }},
		"on a copy": {replace: func(msg *message.Message) *message.Message { return standIn(msg, msg.UUID) }},
		"on a copy with another UUID": {
			replace: func(msg *message.Message) *message.Message { return standIn(msg, watermill.NewUUID()) }, warns: true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				logged, broker := r.captureErrors(), aheadtest.NewSingleShard()
				r.router.AddSubscriberDecorators(func(inner message.Subscriber) (message.Subscriber, error) {
					return rebasing{inner, c.replace}, nil
				})
				r.sendOneOrder(broker, "a b c d e f g")
				r.workOff(broker, r.logged(), keepOrder)
				broker.Send(keyedEvent{id: "h", order: "order", partitionKey: "order"}.message())
				broker.AwaitAcks(r)

				r.wantOrder("a b c d e f g h")
				require.Equal(r, c.warns, strings.Contains(logged(), "subscriber decorator"), logged())
			})
		})
	}
}

func TestMessagesTakeEffectBehindADecoratorThatAcksThemEarly(t *testing.T) {
	t.Parallel()
	for name, replace := range map[string]func(*message.Message) *message.Message{
		"before it passes them on": func(msg *message.Message) *message.Message { msg.Ack(); return msg },
		"after it has passed on a copy": func(msg *message.Message) *message.Message {
			time.AfterFunc(time.Microsecond, func() { msg.Ack() })
			return msg.Copy()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				logged, broker := r.captureErrors(), aheadtest.NewSingleShard()
				r.router.AddSubscriberDecorators(func(inner message.Subscriber) (message.Subscriber, error) {
					return rebasing{inner, replace}, nil
				})
				r.sendOneOrder(broker, "a b c d e f g")
				r.workOff(broker, effect)

				r.await(7, "SELECT COUNT(*) FROM effects")
				require.NotContains(r, logged(), "subscriber decorator")
			})
		})
	}
}

func TestSubscriberMayMergeAPrefetchingSourceWithAnotherKind(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		logged, broker := r.captureErrors(), aheadtest.NewSingleShard()
		other := gochannel.NewGoChannel(gochannel.Config{}, watermill.NopLogger{})
		// The prefetched messages are slow to arrive, so those of the other source come before and between them.
		slow := replacing{broker, func(msg *message.Message) *message.Message { time.Sleep(time.Second); return msg }}
		r.sendOneOrder(broker, "a b c d")
		record, unblock := r.logged(), make(chan struct{})
		r.router.AddPlugin(deduplicate(r.store, byID))
		r.router.AddConsumerHandler("stock", "orders", merged{slow, other}, record)
		r.router.AddMiddleware(before(func(msg *message.Message) error {
			if msg.Metadata["event_id"] == "x" {
				<-unblock
			}
			return nil
		}))
		r.run(r.router)

		time.Sleep(500 * time.Millisecond)
		noError(r, other.Publish("orders", event("w")))
		time.Sleep(time.Second)
		noError(r, other.Publish("orders", event("x")))
		time.Sleep(time.Second)
		noError(r, other.Publish("orders", event("y")))
		broker.AwaitAcks(r)
		close(unblock)

		r.await(7, "SELECT COUNT(*) FROM log_of_effects")
		r.wantOrder("w a b y c d x") // Nothing waits for x.
		require.NotContains(r, logged(), "subscriber decorator")
	})
}

func TestHandlerTimeoutOfOneSourceEndsNoSessionOfAnotherOnMySQL(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.MySQL)
	other := gochannel.NewGoChannel(gochannel.Config{}, watermill.NopLogger{})
	seen := make(chan int, 1)
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(deduplicate(teststore.Open(t, db), byID))
	router.AddConsumerHandler("stock", "orders", merged{aheadtest.NewSingleShard(), other}, func(msg *message.Message) error {
		var seconds int
		err := middleware.Tx(msg.Context()).QueryRowContext(msg.Context(), "SELECT @@wait_timeout").Scan(&seconds)
		seen <- seconds
		return err
	})
	routers.Run(t, router)

	require.NoError(t, other.Publish("orders", event("a")))

	testdb.Want(t, db, wait.Receive(t, "the handler's call", seen), "SELECT @@wait_timeout")
}

// readAndNackOnce subscribes to three messages, nacks the first delivery, and returns the ids of all four deliveries.
func readAndNackOnce(ctx context.Context, r *rig) (ids string) {
	replies := aheadtest.NewSingleShard()
	replies.Timeout = time.Second
	defer replies.Close() //nolint:errcheck // It returns no error.
	replies.Send(event("1"), event("2"), event("3"))
	messages, err := replies.Subscribe(ctx, "replies")
	if err != nil {
		return err.Error()
	}
	for len(ids) < 4 {
		reply := wait.Receive(r, "a reply", messages)
		if ids += reply.Metadata["event_id"]; len(ids) == 1 {
			reply.Nack()
		} else {
			reply.Ack()
		}
	}
	return ids
}

func TestSubscriptionWithAHandlersContextIsIndependentOfThePlugin(t *testing.T) {
	t.Parallel()
	for _, prefetches := range []bool{true, false} {
		t.Run("the handler's subscriber prefetches: "+strconv.FormatBool(prefetches), func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var deliveries atomic.Value
				handler := func(msg *message.Message) error {
					if msg.Metadata["event_id"] == "subscribes" {
						deliveries.Store(readAndNackOnce(msg.Context(), r))
					} else {
						time.Sleep(5 * time.Second) // This is longer than the other subscriber's HandlerTimeout.
					}
					return effect(msg)
				}
				if broker := aheadtest.NewSingleShard(); prefetches {
					broker.Send(event("subscribes"), event("slow"))
					r.workOff(broker, handler)
				} else {
					r.handle(handler)
					r.publish("orders", event("subscribes"), event("slow"))
				}

				require.Equal(r, "1123", deliveries.Load())
				r.want(2, "SELECT COUNT(*) FROM effects")
			})
		})
	}
}

func TestSubscriptionWithAPrefetchedMessagesContextKeepsTheOrderAfterANack(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var deliveries atomic.Value
		r.router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
			deliveries.Store(readAndNackOnce(msg.Context(), r))
		}))
		broker := aheadtest.NewSingleShard()
		broker.Send(event("a"))
		r.workOff(broker, effect)
		require.Equal(r, "1123", deliveries.Load())
	})
}
