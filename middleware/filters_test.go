package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// filter is a middleware that keeps a message from the handler, and returns an error or nil for it.
func filter(verdict func(*message.Message) (keepOut bool, err error)) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if keepOut, err := verdict(msg); keepOut {
				return nil, err
			}
			return next(msg)
		}
	}
}

// keyedEvent is an event with an entity and a partition key.
type keyedEvent struct{ id, order, partitionKey string }

func (e keyedEvent) message() *message.Message {
	return event(e.id, "order_id", e.order, ordering.PartitionKeyMetadata, e.partitionKey)
}

// workOff runs the handler "stock" until the broker's messages are acked.
func (r *rig) workOff(broker *aheadtest.Broker, handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	r.router.AddConsumerHandler("stock", "orders", broker, handler)
	r.run(r.router)
	broker.AwaitAcks(r)
}

// retriesAtOnce is for virtual time, in which the database's clock hardly advances.
var retriesAtOnce = middleware.Retry(middleware.RetryPolicy{MaxBackoff: time.Millisecond})

var keepOrder = middleware.KeepOrder(byOrder)

// overlapping has the options under which a message passes the middlewares while earlier ones are unfinished.
var overlapping = map[string][]middleware.PluginOption{
	"Concurrency":            {keepOrder, middleware.Concurrency(4)},
	"Groups":                 {keepOrder, middleware.Groups(50)},
	"Concurrency and Groups": {keepOrder, middleware.Concurrency(4), middleware.Groups(50)},
}

func TestVerdictAheadOfAnEarlierEventIsNotFinal(t *testing.T) {
	t.Parallel()
	const orders = 6
	for mode, options := range overlapping {
		for name, c := range map[string]struct {
			key     func(id, order string) string
			verdict error
		}{
			"filtered":         {key: func(_, order string) string { return order }},
			"refused":          {key: func(_, order string) string { return order }, verdict: middleware.Permanent(errNotYet)},
			"a key per event":  {key: func(id, _ string) string { return id }},
			"no partition key": {key: func(_, _ string) string { return "" }},
			"one key for all":  {key: func(_, _ string) string { return "shop" }},
		} {
			t.Run(mode+"/"+name, func(t *testing.T) {
				t.Parallel()
				virtual(t, func(r *rig) {
					var known sync.Map
					var passes atomic.Int32
					r.router.AddMiddleware(filter(func(msg *message.Message) (bool, error) {
						passes.Add(1)
						_, isKnown := known.Load(msg.Metadata["order_id"])
						return strings.HasPrefix(msg.Metadata["event_id"], "paid") && !isKnown, c.verdict
					}))
					broker := aheadtest.NewSingleShard()
					for i := range orders {
						order := fmt.Sprint(i)
						for _, id := range []string{"created" + order, "paid" + order} {
							broker.Send(keyedEvent{id: id, order: order, partitionKey: c.key(id, order)}.message())
						}
					}
					r.workOff(broker, func(msg *message.Message) error {
						time.Sleep(time.Millisecond)
						middleware.AfterCommit(msg.Context(), func() { known.Store(msg.Metadata["order_id"], true) })
						return effect(msg)
					}, options...)
					r.onlyEffects(2 * orders)
					if n := passes.Load(); n > 3*orders {
						r.Errorf("%d passes, want at most a second one for each payment", n)
					}
				})
			})
		}
	}
}

// The two events of an order have different partition keys, and the first of them leads a group.
func TestVerdictBehindAnEventThatAMiddlewareHasFailedIsNotFinal(t *testing.T) {
	t.Parallel()
	const orders = 12
	virtual(t, func(r *rig) {
		var known, failed sync.Map
		r.router.AddMiddleware(filter(func(msg *message.Message) (bool, error) {
			order := msg.Metadata["order_id"]
			if strings.HasPrefix(msg.Metadata["event_id"], "created") {
				_, hasFailed := failed.LoadOrStore(order, true)
				return !hasFailed, errNotYet
			}
			_, isKnown := known.Load(order)
			return strings.HasPrefix(msg.Metadata["event_id"], "paid") && !isKnown, nil
		}))
		broker := aheadtest.NewSingleShard()
		r.router.AddPlugin(deduplicate(r.store, byID, keepOrder, middleware.Groups(50)))
		r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			time.Sleep(time.Millisecond)
			middleware.AfterCommit(msg.Context(), func() { known.Store(msg.Metadata["order_id"], true) })
			return effect(msg)
		})
		r.run(r.router)
		for i := range orders {
			order := fmt.Sprint(i)
			broker.Send(keyedEvent{id: "busy" + order, order: "other", partitionKey: "other"}.message())
			time.Sleep(time.Millisecond / 2) // The next two events arrive while this one runs.
			for _, id := range []string{"created" + order, "paid" + order} {
				broker.Send(keyedEvent{id: id, order: order, partitionKey: id}.message())
			}
			broker.AwaitAcks(r)
		}
		r.onlyEffects(3 * orders)
	})
}

func TestVerdictWithoutAnEarlierEventIsGivenOnce(t *testing.T) {
	t.Parallel()
	for mode, options := range overlapping {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var passes atomic.Int32
				r.router.AddMiddleware(filter(func(msg *message.Message) (bool, error) {
					passes.Add(1)
					return strings.HasPrefix(msg.Metadata["event_id"], "foreign"), nil
				}))
				broker := aheadtest.NewSingleShard()
				for _, id := range strings.Fields("a foreign1 b foreign2 foreign3 c") {
					broker.Send(keyedEvent{id: id, order: id, partitionKey: id}.message())
				}
				r.workOff(broker, effect, options...)
				r.onlyEffects(3)
				if n := passes.Load(); n != 6 {
					r.Errorf("%d passes for 6 messages", n)
				}
			})
		})
	}
}

// remembering is a middleware that lets each UUID through once.
func remembering() message.HandlerMiddleware {
	var seen sync.Map
	return filter(func(msg *message.Message) (bool, error) {
		_, known := seen.LoadOrStore(msg.UUID, true)
		return known, nil
	})
}

func TestMessageThatOnlyWaitsForItsTurnPassesTheMiddlewaresOnce(t *testing.T) {
	t.Parallel()
	for mode, options := range overlapping {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				r.router.AddMiddleware(remembering())
				broker := aheadtest.NewSingleShard()
				broker.Send(keyedEvent{id: "bad", order: "b", partitionKey: "b"}.message(),
					keyedEvent{id: "a1", order: "a", partitionKey: "a"}.message(),
					keyedEvent{id: "a2", order: "a", partitionKey: "a"}.message(),
					keyedEvent{id: "a3", order: "a", partitionKey: "a"}.message())
				r.workOff(broker, func(msg *message.Message) error {
					if time.Sleep(200 * time.Millisecond); msg.Metadata["event_id"] == "bad" {
						return middleware.Permanent(errNotYet)
					}
					return effect(msg)
				}, options...)
				r.onlyEffects(3)
			})
		})
	}
}

func TestMessagesOfAGroupThatMeetsALockPassTheMiddlewaresOnce(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"Groups", "Concurrency and Groups"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				r.router.AddMiddleware(remembering())
				broker := aheadtest.NewSingleShard()
				for _, id := range strings.Fields("a b c d e f") {
					broker.Send(keyedEvent{id: id, order: "order", partitionKey: "order"}.message())
				}
				var metLock atomic.Bool
				var lastTx atomic.Pointer[sql.Tx]
				record := r.logged()
				r.workOff(broker, func(msg *message.Message) error {
					time.Sleep(time.Millisecond)
					tx := middleware.Tx(msg.Context())
					if isInGroup := lastTx.Swap(tx) == tx; isInGroup && !metLock.Swap(true) {
						return errDeadlock
					}
					return record(msg)
				}, overlapping[mode]...)
				if !metLock.Load() {
					r.Error("no two messages have shared a transaction")
				}
				r.want(0, "SELECT COUNT(*) FROM held_messages")
				r.wantOrder("a b c d e f")
			})
		})
	}
}

func TestHeldMessageThatNeverPassedTheMiddlewaresIsDoneWhenFiltered(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var registryIsUp atomic.Bool
		r.router.AddMiddleware(filter(func(msg *message.Message) (bool, error) {
			if !registryIsUp.Load() {
				return true, errors.New("schema registry is down")
			}
			return msg.Metadata["event_id"] == "ignored", nil
		}))
		r.handle(effect, keepOrder, retriesAtOnce)
		r.publish("orders", keyedEvent{id: "ignored", order: "a", partitionKey: "a"}.message())
		r.want(1, "SELECT COUNT(*) FROM held_messages")
		registryIsUp.Store(true)
		r.publish("orders", keyedEvent{id: "a2", order: "a", partitionKey: "a"}.message())
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.onlyEffects(1)
	})
}

func TestFilteredMessageThatHadPassedTheMiddlewaresWaitsForAnOperator(t *testing.T) {
	t.Parallel()
	// In each case the message passes once, and then a middleware fails until it is held.
	for name, c := range map[string]struct {
		passesAt int32
	}{
		"before it was held": {passesAt: 1},
		"as a held message":  {passesAt: 5},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var passes atomic.Int32
				r.router.AddMiddleware(filter(func(*message.Message) (bool, error) {
					n := passes.Add(1)
					if n < 7 {
						return n != c.passesAt, errNotYet
					}
					return true, nil
				}))
				r.handle(returning(errNotYet), retriesAtOnce)
				r.publish("orders", event("1"))
				r.await(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'permanent' AND error LIKE '%remember%'")
			})
		})
	}
}

func TestSubscriberDecoratorThatReplacesTheContextKeepsTheOrder(t *testing.T) {
	t.Parallel()
	type traceKey struct{}
	for name, c := range map[string]struct {
		replace func(*message.Message) *message.Message // It returns nil to leave the context alone.
		warns   bool
	}{
		"always": {replace: func(msg *message.Message) *message.Message { return msg }},
		"sometimes": {replace: func(msg *message.Message) *message.Message {
			return map[bool]*message.Message{true: msg}[strings.Contains("bcf", msg.Metadata["event_id"])]
		}},
		"on a copy":              {replace: func(msg *message.Message) *message.Message { return standIn(msg, msg.UUID) }},
		"on a copy without UUID": {replace: func(msg *message.Message) *message.Message { return standIn(msg, "") }, warns: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				logged, broker := r.captureErrors(), aheadtest.NewSingleShard()
				r.router.AddSubscriberDecorators(decorator(func(msg *message.Message) *message.Message {
					replaced := c.replace(msg)
					if replaced == nil {
						return msg
					}
					replaced.SetContext(context.WithValue(context.WithoutCancel(t.Context()), traceKey{}, true))
					return replaced
				}))
				r.router.AddMiddleware(before(func(msg *message.Message) error { // Later messages would be faster.
					time.Sleep(time.Duration('h'-msg.Metadata["event_id"][0]) * time.Millisecond)
					if id := msg.Metadata["event_id"]; id == "b" && msg.Context().Value(traceKey{}) == nil {
						r.Error("the decorator's value is missing")
					}
					return nil
				}))
				for _, id := range strings.Fields("a b c d e f g") {
					broker.Send(keyedEvent{id: id, order: "order", partitionKey: "order"}.message())
				}
				r.workOff(broker, r.logged(), keepOrder)
				r.wantOrder("a b c d e f g")
				if log := logged(); strings.Contains(log, "subscriber decorator") != c.warns {
					r.Errorf("the log has %s", log)
				}
			})
		})
	}
}

func TestMessageThatADecoratorNacksIsNotOvertaken(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		nacked, broker := false, aheadtest.NewSingleShard()
		r.router.AddSubscriberDecorators(decorator(func(msg *message.Message) *message.Message {
			if msg.Metadata["event_id"] != "b" || nacked {
				return msg
			}
			nacked = msg.Nack()
			return nil
		}))
		broker.Send(keyedEvent{id: "a", order: "x", partitionKey: "x"}.message(),
			keyedEvent{id: "b", order: "x", partitionKey: "x"}.message(),
			keyedEvent{id: "c", order: "x", partitionKey: "x"}.message())
		r.workOff(broker, r.logged(), middleware.Groups(50))
		r.wantOrder("a b c")
	})
}

// decorator passes on what replace returns, unless that is nil.
func decorator(replace func(*message.Message) *message.Message) message.SubscriberDecorator {
	return func(inner message.Subscriber) (message.Subscriber, error) { return replacing{inner, replace}, nil }
}

type replacing struct {
	message.Subscriber
	replace func(*message.Message) *message.Message
}

func (s replacing) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	in, err := s.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for msg := range in {
			if msg = s.replace(msg); msg != nil {
				out <- msg
			}
		}
	}()
	return out, nil
}

// leaveDue is leaveHeld for virtual time.
func (r *rig) leaveDue() {
	r.Helper()
	stop := r.handle(returning(middleware.RetryAfter(errNotYet, time.Millisecond)))
	r.publish("orders", event("1"))
	stop()
}

func TestHeldMessageKeepsItsTopicAfterARename(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		r.leaveDue()
		topics := make(chan string, 1)
		r.router = newRouter(r.T)
		r.router.AddPlugin(deduplicate(r.store, byID))
		r.router.AddConsumerHandler("stock", "orders.v2", aheadtest.NewSingleShard(), func(msg *message.Message) error {
			topics <- message.SubscribeTopicFromCtx(msg.Context())
			return effect(msg)
		})
		r.run(r.router)
		if topic := wait.Receive(r, "the retry of the held message", topics); topic != "orders" {
			r.Errorf("the topic is %q", topic)
		}
	})
}
