package middleware_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// virtual runs a test on SQLite in virtual time. The database keeps its own clock.
func virtual(t *testing.T, test func(r *rig)) {
	t.Helper()
	database := testdb.Create(t, virtualDriver(t))
	synctest.Test(t, func(t *testing.T) { test(newRig(t, database)) })
}

// captureErrors gives the rig a router whose errors can be read, with their fields.
func (r *rig) captureErrors() (logged func() string) {
	logger := logs.NewRecorder()
	r.router = message.NewDefaultRouter(logger)
	return func() string { return fmt.Sprint(logger.Errors()) }
}

func TestMessageWaitsForAnOperatorAfterMaxAttempts(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var calls atomic.Int32
		r.handle(func(msg *message.Message) error {
			if got, want := middleware.Attempt(msg.Context()), int(calls.Add(1)); got != want {
				r.Errorf("Attempt is %d, want %d", got, want)
			}
			return errNotYet
		}, middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 2, MaxBackoff: time.Millisecond, MaxAttempts: 4}))
		r.publish("orders", event("1"))
		const parked = "SELECT COUNT(*) FROM held_messages WHERE reason = 'failed' AND due_at IS NULL AND attempts = "
		r.await(1, parked+"2")
		r.retryAll()
		r.await(1, parked+"3")
		if got := calls.Load(); got != 5 {
			r.Errorf("%d attempts, want 4 and the operator's", got)
		}
	})
}

func TestRetryAfterHoldsAtOnceForThatLong(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.handle(func(msg *message.Message) error {
		return middleware.RetryAfter(fmt.Errorf("attempt %d", middleware.Attempt(msg.Context())), time.Hour)
	})
	r.publish("orders", event("1"))
	in := core.StoreOf(r.store).Database().Dialect.FromNow
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE error = 'attempt 1' AND due_at BETWEEN "+
		in(55*time.Minute)+" AND "+in(time.Hour))
}

func TestHealthyMessagePassesARunOfBadOnes(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		r.handle(func(msg *message.Message) error {
			if id := msg.Metadata.Get("event_id"); id != "healthy" {
				return fmt.Errorf("unknown product %s", id)
			}
			return effect(msg)
		})
		began := time.Now()
		for i := range 30 {
			r.publish("orders", event(strconv.Itoa(i)))
		}
		if breaker := must(core.StoreOf(r.store).Instances(r.Context()))(r)[0].Breaker; !breaker.Open {
			r.Errorf("the instance reports %+v", breaker)
		}
		r.publish("orders", event("healthy"))
		if took := time.Since(began); took > 5*time.Second {
			r.Errorf("the healthy message waited for %v of virtual time", took)
		}
		r.onlyEffects(1)
	})
}

func TestPauseStopsLiveAndHeldMessages(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		r.leaveHeld()
		r.redeploy(func() {})
		r.retryAll()
		r.exec("INSERT INTO handler_controls (consumer_name, paused, paused_by, breaker_resets) VALUES ('stock', true, '', 0)")
		time.Sleep(time.Second)
		broker := aheadtest.NewSingleShard()
		broker.Timeout = time.Second
		r.group(broker, 0, effect)
		broker.Send(event("2"), event("3"))
		time.Sleep(40 * time.Second)
		r.onlyEffects(0)
		r.exec("UPDATE handler_controls SET paused = false")
		broker.AwaitAcks(r)
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.onlyEffects(3)
	})
}

func TestHungHandlerAfterACrashStopsNoOtherHandler(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	r.exec("INSERT INTO handler_instances VALUES ('stock', 'dead', '', 'orders', now() - interval '1 minute')")
	r.exec("INSERT INTO suspect_messages VALUES ('stock', 'hangs', 3)")
	hanging, release := make(chan struct{}), make(chan struct{})
	defer close(release)
	r.router.AddConsumerHandler("billing", "payments", r.broker, effect)
	r.handle(func(*message.Message) error { close(hanging); <-release; return nil })
	go func() { _ = r.broker.Publish("orders", event("hangs")) }()
	wait.Receive(t, "the handler to hang", hanging)
	go func() { _ = r.broker.Publish("payments", event("1")) }()
	r.await(1, "SELECT COUNT(*) FROM effects")
}

func TestReportErrorsShowsFailuresAndStillHolds(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var successes atomic.Int32
	r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if _, err := next(msg); err == nil {
				successes.Add(1)
			}
			return nil, nil
		}
	})
	r.group(aheadtest.NewSingleShard(), 6, failsUntil(new(atomic.Bool), "c", effect), middleware.ReportErrors())
	r.onlyEffects(5)
	if successes.Load() != 5 || r.held() != "failed" {
		t.Errorf("the middleware saw %d successes, want 5; held for %q", successes.Load(), r.held())
	}
}

func TestLogsTruncateAndEscapeIDs(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	logged := r.captureErrors()
	id := strings.Repeat("x\nlevel=INFO ", 100_000)
	stop := r.handle(returning(errors.New("unknown " + id)))
	msg := event(id)
	msg.UUID = id
	r.publish("orders", msg)
	stop()
	if log := logged(); len(log) > 20_000 || strings.Contains(log, "\n") || !strings.Contains(log, `x\nlevel`) {
		t.Errorf("the log has %d bytes: %.500q", len(log), log)
	}
}

func TestRunNamesAnInvalidValue(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	for want, option := range map[string]middleware.PluginOption{
		"ImmediateAttempts is -1":  middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: -1}),
		"ImmediateBackoff is 1m0s": middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Minute}),
		"InitialBackoff is 1m0s":   middleware.Retry(middleware.RetryPolicy{InitialBackoff: time.Minute, MaxBackoff: time.Second}),
		"MaxProbeRate is -1":       middleware.CircuitBreaker(middleware.BreakerPolicy{MaxProbeRate: -1}),
		"Concurrency: n is 0":      middleware.Concurrency(0),
		"AckDeadline: d is 30ns":   middleware.AckDeadline(30),
		"middleware 1 is nil":      middleware.InTransaction(nil),
		`of "tenant" must not be`:  middleware.KeepContext("tenant", nil, nil),
	} {
		r.refused(want, deduplicate(r.store, byID, option))
	}
}
