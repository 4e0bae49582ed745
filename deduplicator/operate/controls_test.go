package operate_test

import (
	"errors"
	"fmt"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// inVirtualTime runs a test with a router, and then lets the router's timers run out.
func inVirtualTime(t *testing.T, test func(r *rig)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(5 * time.Minute) })
		test(onSQLite(t))
	})
}

// startInstance runs another instance on the same database, with a broker whose Publish does not wait for the ack.
func (r *rig) startInstance() *rig {
	r.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	other := &rig{T: r.T, db: r.db, store: must(deduplicator.Open(r.Context(), r.db))(r), broker: broker, subscriber: broker}
	other.run()
	return other
}

func TestPauseReachesRunningAndLaterInstances(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(r *rig) {
		running := r.startInstance()
		r.held(0, "done", "", "pause", "--handler", "stock")
		time.Sleep(2 * time.Second)
		running.publish("a", 1, "a1")
		r.startInstance().publish("b", 1, "b1")
		r.hold("c", 0, deduplicator.Failed)
		time.Sleep(10 * time.Second)
		r.want(0, "SELECT COUNT(*) FROM effects")
		r.held(0, "done", "", "resume", "--handler", "stock")
		r.await(3, "SELECT COUNT(*) FROM effects")
	})
}

func TestOperatorSeesAndResetsTheCircuitBreaker(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(r *rig) {
		r.run(middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 3}),
			middleware.Retry(middleware.RetryPolicy{MaxAttempts: 1}))
		for i := range 4 {
			r.broken.Store(fmt.Sprint(i), errors.New("the provider is down"))
			r.publish("a", 1, fmt.Sprint(i))
		}
		time.Sleep(5 * time.Second)
		if out := r.held(3, "circuit breaker of stock", "", "doctor"); strings.Count(out, "the provider is down") != 1 {
			r.Errorf("want the cause once:\n%s", out)
		}
		r.held(0, "done", "", "reset-breaker", "--handler", "stock")
		time.Sleep(6 * time.Second)
		for _, f := range operate.Findings(r.Context(), r.store) {
			if strings.Contains(f.Says, "the provider is down") {
				r.Errorf("after the reset the doctor says: %s", f.Says)
			}
		}
		r.finds("retries", operate.Warning, "4 failed messages with no retries left")
	})
}

func TestOperatorSeesSelectsAndResetsAnOpenBreakerKey(t *testing.T) {
	t.Parallel()
	inVirtualTime(t, func(r *rig) {
		r.run(middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata.Get("order_id") }),
			middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: 3}))
		for i := range 20 {
			r.broken.Store(fmt.Sprint(i), errors.New("the endpoint is down"))
			r.publish("acme", 1, fmt.Sprint(i))
			r.publish("healthy", 1, fmt.Sprint("healthy-", i))
		}
		r.broken.Store("other", errors.New("the endpoint is down"))
		r.publish("acme-2", 1, "other")
		time.Sleep(30 * time.Second) // Retries replace some errors.

		r.held(3, `held list --handler stock --error "breaker key 'acme'"`, "", "doctor", "--strict")
		r.held(0, `The circuit breaker of stock is open for 1 key: acme.`, "")
		if listed := r.held(0, "", "", "list", "--error", "breaker key 'acme'", "--json"); strings.Count(listed, "\n") != 20 {
			r.Errorf("these are not the key's 20 messages:\n%s", listed)
		}
		r.held(0, "done", "", "pause", "--handler", "stock") // Further failures would open the breaker again.
		r.held(0, "done", "", "reset-breaker", "--handler", "stock")
		time.Sleep(15 * time.Second)
		if _, out := operate.Run(r.Context(), r.store, "", "doctor"); strings.Contains(out, "acme") {
			r.Errorf("after the reset the doctor says:\n%s", out)
		}
	})
}

func TestRestIsShownAndCanBeEnded(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.join(r.store, "stock", "orders")
		engine, v := core.EngineOf(r.store), r.mount(operate.Act)
		noError(r, engine.Rest(r.Context(), "stock", time.Minute, "an earlier error"))
		noError(r, engine.Rest(r.Context(), "stock", time.Hour, "429 "+hostile))
		noError(r, engine.Rest(r.Context(), "stock", time.Second, "a shorter rest"))
		r.held(0, " UTC: 429", "")
		r.finds("paused", operate.Note, "stock rests until")
		if page := v.page(200, "Resting", "", nil); !strings.Contains(page, `value="resume"`) {
			r.Errorf("the rest cannot be ended:\n%s", page)
		}

		v.page(200, "Running", "do", url.Values{"do": {"resume"}, "handler": {"stock"}})
		r.awaitControls(core.Controls{Resumes: 1})
		noError(r, engine.Rest(r.Context(), "stock", time.Hour, "429"))
		r.held(0, "done: resumed stock", "", "resume", "--handler", "stock")
		r.held(0, "stock is not paused", "", "resume", "--handler", "stock")
	})
}
