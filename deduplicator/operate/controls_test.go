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
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/storejobs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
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
		r.awaitControls(storejobs.Controls{Resumes: 1})
		noError(r, engine.Rest(r.Context(), "stock", time.Hour, "429"))
		r.held(0, "done: resumed stock", "", "resume", "--handler", "stock")
		r.held(0, "stock is not paused", "", "resume", "--handler", "stock")
	})
}

func TestCommandsExplainAPause(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.join(r.store, "stock", "orders")
	r.hold("a", 1, deduplicator.Permanent)
	r.hold("b", 1, deduplicator.Permanent)
	r.held(0, "stock is not paused", "", "resume", "--handler", "stock")
	r.held(0, `"changed":0`, "", "resume", "--handler", "stock", "--json")
	r.held(0, "done", "", "pause", "--handler", "stock", "--note", "provider maintenance")
	r.held(0, "provider maintenance", "", "doctor")
	r.held(0, "until it is resumed", "", "retry", "--entity", "a")
	r.held(0, "until it is resumed", "", "retry")
	r.held(0, `"changed":1`, "", "resume", "--handler", "stock", "--json")
}

func TestNextRetryOfAPausedOrRestingHandlerIsNotNow(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Failed)
	d, v := r.store.Database().Dialect, r.mount(0)
	r.exec("UPDATE held_messages SET due_at = " + d.Now())
	want := func(next string) {
		t.Helper()
		for _, line := range []string{"", "list", "show 1"} {
			r.held(0, next, "", strings.Fields(line)...)
		}
		for _, page := range []string{"", "held", "message?id=1"} {
			v.page(200, next, page, nil)
		}
	}
	r.exec("INSERT INTO handler_rests VALUES ('stock', " + d.FromNow(72*time.Hour+time.Hour) + ", '429', 0)")
	want("in 3 days")
	noError(t, operate.ChangeHandler(t.Context(), r.store, operate.Pause, "stock", "ann", ""))
	want("after the pause")
}

func TestHandlerThatWaitsIsNotShownAsRunning(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	member := must(r.store.Join(t.Context(), "stock", "orders"))(t)
	t.Cleanup(member.Leave)
	v := r.mount(0)
	v.page(200, ">Running<", "", nil)
	member.Waits(errors.New("a row is locked"), time.Hour)
	r.await(1, "SELECT COUNT(*) FROM handler_reports WHERE CAST(report AS text) LIKE '%a row is locked%'")
	if page := v.page(200, ">Waiting<", "", nil); strings.Contains(page, ">Running<") {
		t.Errorf("the handler is shown as running:\n%s", page)
	}
}

func (r *rig) awaitControls(want storejobs.Controls) {
	r.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		got := must(core.EngineOf(r.store).Jobs().ReadControls(r.Context()))(r)["stock"]
		if got == want {
			return
		}
		if time.Now().After(deadline) {
			r.Fatalf("the controls are %+v, want %+v", got, want)
		}
	}
}

func TestHandlerControls(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		member, v := r.join(r.store, "stock", "orders"), r.mount(operate.Act)
		r.held(2, "--handler NAME", "", "pause")
		r.held(2, "whole handler", "", "pause", "--handler", "stock", "--entity", "a")
		r.held(1, "(stock); add --yes", "", "pause", "--handler", "stok")
		r.held(0, "nothing changed", "", "pause", "--handler", "stock", "--dry-run")
		r.mount(operate.Read).page(403, "", "do", url.Values{"do": {"pause"}, "handler": {"stock"}})
		r.want(0, "SELECT COUNT(*) FROM handler_controls")

		r.held(0, "done: paused stock", "", "pause", "--handler", "stock", "--as", "bob")
		r.held(0, "done: paused stock", "", "pause", "--handler", "stock", "--as", "eve")
		r.awaitControls(storejobs.Controls{Paused: true})
		r.held(0, "stock is paused.", "")
		r.finds("paused", operate.Warning, "stock was paused by bob")
		r.exec("UPDATE handler_controls SET paused_at = " + r.store.Database().Dialect.FromNow(-time.Hour))
		member.Done(true)
		member.Warn("the pool is too small")
		member.SetBreaker(membership.Breaker{Open: true, Cause: "503 " + hostile, Since: time.Now()})
		r.finds("paused", operate.Warning, "despite the pause")
		r.finds("warnings", operate.Warning, "the pool is too small")
		r.finds("breaker", operate.Error, "503")

		v.page(200, "Circuit breaker open", "do", url.Values{"do": {"resume"}, "handler": {"stock"}})
		r.held(0, "done", "", "reset-breaker", "--handler", "stock")
		r.awaitControls(storejobs.Controls{BreakerResets: 1})
		v.page(200, "<b>ann</b> resumed stock", "", nil)

		r.held(0, "done", "", "pause", "--handler", "it's stopped", "--yes")
		r.held(3, `held resume --handler 'it'\''s stopped'`, "", "doctor")
		r.held(0, "done", "", "resume", "--handler", "it's stopped")
	})
}

func TestOnlyPausingNeedsItsSchemaStep(t *testing.T) {
	t.Parallel()
	db := testdb.Open(t, testdb.SQLite)
	testdb.Exec(t, db, "CREATE TABLE handler_controls (of_the_application text)") // It keeps the store at step 1.
	r := newRig(t, db)
	r.run()
	err := operate.ChangeHandler(t.Context(), r.store, operate.Pause, "stock", "ann", "")
	if !errors.Is(err, deduplicator.ErrSchema) {
		t.Errorf("error %v, want %v", err, deduplicator.ErrSchema)
	}
	r.publish("a", 1, "a1")
	r.want(1, "SELECT COUNT(*) FROM effects")
	v := r.mount(operate.Act)
	v.page(409, "held schema --from 2", "do", url.Values{"do": {"pause"}, "handler": {"stock"}})
	if page := v.page(200, "schema step 1", "", nil); strings.Contains(page, "page is missing") {
		t.Errorf("the overview is incomplete:\n%s", page)
	}
}
