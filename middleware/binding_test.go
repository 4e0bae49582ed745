package middleware_test

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// measured is a decorator of a struct type, like Watermill's for Prometheus. Two of them differ only by identity.
type measured struct{ message.Publisher }

func TestHandlerIsFoundBehindADecoratedPublisher(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.router.AddPublisherDecorators(func(pub message.Publisher) (message.Publisher, error) { return measured{pub}, nil })
	r.handle(effect)
	handle := effectAndFail()
	r.router.AddHandler("late", "late", r.broker, "out", measured{&topic{}}, before(handle)(message.PassthroughHandler)).
		AddMiddleware(watermillmw.Retry{MaxRetries: 2}.Middleware)
	noError(t, r.router.RunHandlers(t.Context()))
	r.publish("late", event("1"))
	r.onlyEffects(1)
}

// The race detector checks this one too.
func TestMiddlewaresCanBeAddedWhileHandlersStart(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var adding sync.WaitGroup
	for i := range 5 {
		handler := r.router.AddConsumerHandler(strconv.Itoa(i), "orders", r.broker, effect)
		adding.Go(func() {
			for range 100 {
				handler.AddMiddleware(watermillmw.CorrelationID)
				time.Sleep(100 * time.Microsecond)
			}
		})
	}
	r.handle(effect)
	adding.Wait()
	r.publish("orders", event("1"))
	r.want(6, "SELECT COUNT(*) FROM effects")
}

func TestOneHandlerNameOnTwoRoutersIsReported(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.handle(effect)
	r.store = must(deduplicator.Open(t.Context(), r.db))(t)
	logged := r.captureErrors()
	r.handle(returning(nil))
	if log := logged(); !strings.Contains(log, "another router in this process") {
		t.Errorf("the log has %s", log)
	}
}

// A deploy that changes the topic causes the warning too. A new name would then repeat the handler's effects.
func TestOneHandlerNameOnTwoTopicsIsReportedWithBothRemedies(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.handle(effect)
	r.store = must(deduplicator.Open(t.Context(), r.db))(t)
	logged := r.captureErrors()
	r.router.AddPlugin(deduplicate(r.store, byID))
	r.router.AddConsumerHandler("stock", "sales", r.broker, effect)
	r.run(r.router)
	log := logged()
	for _, want := range []string{"reads another topic", "give different handlers different names", "keep its name"} {
		if !strings.Contains(log, want) {
			t.Errorf("the log lacks %q: %s", want, log)
		}
	}
}

func TestMiddlewareThatDoesNotWaitForTheHandlerLosesNothing(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	logged := r.captureErrors()
	var detached sync.WaitGroup
	bothAreAcked := make(chan struct{})
	r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			detached.Go(func() { <-bothAreAcked; _, _ = next(msg) })
			return nil, nil
		}
	})
	r.handle(failsUntil(new(atomic.Bool), "2", effect), middleware.Retry(middleware.RetryPolicy{InitialBackoff: time.Hour}))
	r.publish("orders", event("1"), event("2"))
	close(bothAreAcked)
	detached.Wait()
	r.onlyEffects(1)
	if r.held() != "failed" || !strings.Contains(logged(), "after it has returned") {
		t.Errorf("held for %q, and the log has %s", r.held(), logged())
	}
}

// countingObserver counts each kind of observation.
type countingObserver struct{ tries, calls, sends atomic.Int32 }

func (o *countingObserver) Try(ctx context.Context, _ *message.Message) (context.Context, func(string, error)) {
	return ctx, func(string, error) { o.tries.Add(1) }
}

func (o *countingObserver) Handler(next message.HandlerFunc) message.HandlerFunc {
	return before(func(*message.Message) error { o.calls.Add(1); return nil })(next)
}

func (o *countingObserver) Send(_, _ string, _ *message.Message) func(error) {
	return func(error) { o.sends.Add(1) }
}

func TestAllObserversRun(t *testing.T) {
	t.Parallel()
	r, o := sqliteRig(t), new(countingObserver)
	observe := middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return o, nil })
	r.answer(&topic{}, confirm, observe, observe, observe)
	r.publish("orders", event("1"))
	if o.tries.Load() != 3 || o.calls.Load() != 3 || o.sends.Load() != 3 {
		t.Errorf("%d tries, %d calls and %d sends, want 3 each", o.tries.Load(), o.calls.Load(), o.sends.Load())
	}
}
