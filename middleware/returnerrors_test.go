package middleware_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/sony/gobreaker"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// returnErrors runs a handler under the plugin's ReturnErrors, with a HandlerTimeout of a minute. It returns a function
// that sends the event "1".
func (r *plainRig) returnErrors(handler message.NoPublishHandlerFunc, middlewares ...message.HandlerMiddleware) func() {
	r.router.AddPlugin(middleware.Deduplicate(r.store, byID, middleware.ReturnErrors(), middleware.Logger(r.log)))
	broker, _ := r.consumeShard(time.Minute, handler, middlewares)
	return func() { broker.Send(event("1")) }
}

func TestReturnErrorsGetsAnyFailureOfTheHandlerIntoThePoisonQueue(t *testing.T) {
	t.Parallel()
	for name, failure := range map[string]error{
		"ordinary": errNotYet, "long": errors.New(strings.Repeat("x", 140_000)), "cancelled sibling": context.Canceled,
	} {
		virtualPlain(t, name, func(r *plainRig) {
			poisoned := strictTopic()
			r.returnErrors(func(*message.Message) error { return failure }, r.poisonQueue(poisoned), watermillmw.Timeout(time.Second))()
			time.Sleep(time.Second)
			wantEqual(r, []string{"1"}, poisoned.ids())
			for _, msg := range poisoned.messages() {
				wantEqual(r, true, len(msg.Metadata[envelope.PoisonedReason]) <= envelope.MaxReason)
			}
		})
	}
}

func TestReturnErrorsPoisonsNothingForATimeoutInAnOutage(t *testing.T) {
	t.Parallel()
	for name, timeout := range map[string]time.Duration{"Timeout": time.Second, "HandlerTimeout": time.Hour} {
		virtualPlain(t, name, func(r *plainRig) {
			down, poisoned, hasFrozen := r.outageSwitch(), &topic{}, new(atomic.Bool)
			r.returnErrors(func(msg *message.Message) error {
				if !hasFrozen.Swap(true) {
					down.Store(true)
					<-msg.Context().Done()
				}
				return effect(msg)
			}, r.poisonQueue(poisoned), watermillmw.Timeout(timeout))()
			time.Sleep(70 * time.Second)
			down.Store(false)
			time.Sleep(time.Minute)
			wantEqual(r, nil, poisoned.ids())
			r.want(1, "SELECT COUNT(*) FROM effects")
		})
	}
}

func TestWaitingDoesNotUseUpTheHandlerTimeout(t *testing.T) {
	t.Parallel()
	virtual(t, func(base *rig) {
		r := asPlain(base)
		down, poisoned := r.outageSwitch(), &topic{}
		send := r.returnErrors(func(msg *message.Message) error {
			time.Sleep(50 * time.Second)
			return effect(msg)
		}, r.poisonQueue(poisoned))
		down.Store(true)
		send()
		time.Sleep(90 * time.Second)
		down.Store(false)
		time.Sleep(90 * time.Second)
		wantEqual(r, nil, poisoned.ids())
		r.want(1, "SELECT COUNT(*) FROM effects")
	})
}

func TestReturnErrorsPoisonsABadMessageBehindABreaker(t *testing.T) {
	t.Parallel()
	virtualPlain(t, "breaker inside Retry", func(r *plainRig) {
		poisoned, breaker := &topic{}, watermillmw.NewCircuitBreaker(gobreaker.Settings{Timeout: time.Second})
		r.returnErrors(alwaysFails, r.poisonQueue(poisoned), watermillmw.Retry{MaxRetries: 10}.Middleware, breaker.Middleware)()
		time.Sleep(10 * time.Second)
		wantEqual(r, []string{"1"}, poisoned.ids())
	})
}

func TestReturnErrorsPoisonsNothingForALockOnTheLibrarysTable(t *testing.T) {
	t.Parallel()
	for name, timeout := range map[string]time.Duration{"Timeout": time.Second, "HandlerTimeout": time.Hour} {
		virtualPlain(t, name, func(r *plainRig) {
			unlocked := time.Now().Add(20 * time.Second)
			r.hook(func(ctx context.Context, e sqlhook.Event) error {
				if e.Step == sqlhook.Statement && e.InTx && strings.Contains(e.Query, "trail") {
					async.Pause(ctx, min(time.Until(unlocked), 4*time.Second))
					return ctx.Err()
				}
				return nil
			})
			poisoned := &topic{}
			r.router.AddPlugin(middleware.Deduplicate(r.store, byID, middleware.ReturnErrors(), middleware.Trail(),
				middleware.RejectStale(byOrder, orderVersion)))
			broker, _ := r.consumeShard(3*time.Second, effect, chain{r.poisonQueue(poisoned), watermillmw.Timeout(timeout)})
			broker.Send(orderEvent{id: "1", order: "a", version: "1"}.message())
			time.Sleep(40 * time.Second)
			wantEqual(r, nil, poisoned.ids())
			r.want(1, "SELECT COUNT(*) FROM effects")
		})
	}
}

func TestReturnErrorsHandsAMessageBackInAnOutageOnlyOnASharedQueue(t *testing.T) {
	t.Parallel()
	for _, isShared := range []bool{true, false} {
		virtualPlain(t, strconv.FormatBool(isShared), func(r *plainRig) {
			down, broker, deliveries := r.outageSwitch(), aheadtest.NewSingleShard(), new(atomic.Int32)
			broker.IsShared, broker.Counted = isShared, new(atomic.Int32)
			r.router.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(func(*message.Message) { deliveries.Add(1) }))
			r.router.AddPlugin(middleware.Deduplicate(r.store, byID, middleware.ReturnErrors()))
			r.router.AddConsumerHandler("stock", "orders", broker, effect)
			r.run(r.router)
			down.Store(true)
			broker.Send(event("1"))
			time.Sleep(20 * time.Second)
			down.Store(false)
			broker.AwaitAcks(r)
			wantEqual(r, isShared, deliveries.Load() > 1)
			wantEqual(r, true, deliveries.Load() <= 21)
			wantEqual(r, 0, broker.Counted.Load())
			r.want(1, "SELECT COUNT(*) FROM effects")
		})
	}
}
