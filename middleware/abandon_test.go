package middleware_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestHandlerThatIgnoresItsTimeoutMiddlewareIsAbandoned(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"alone", "Groups", "Batch"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				released := make(chan struct{})
				defer close(released)
				hang := func(msg *message.Message) error {
					if msg.Metadata["event_id"] == "c" {
						_ = effectAnd(msg, func() { <-released })
					}
					return effect(msg)
				}
				handler, options := hang, []middleware.PluginOption{retriesLate}
				if mode != "alone" {
					options = append(options, middleware.Groups(50))
				}
				if mode == "Batch" {
					handler = middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
						for _, msg := range msgs {
							if err := hang(msg); err != nil {
								return err
							}
						}
						return nil
					})
				}
				broker, started := brokerWithTimeout("a", "b", "c", "d"), time.Now()
				broker.Timeout = time.Minute
				r.router.AddMiddleware(watermillmw.Timeout(time.Second))
				r.workOff(broker, handler, options...)

				if took := time.Since(started); took >= broker.Timeout {
					r.Errorf("the shard has waited for %v, until its HandlerTimeout", took)
				}
				r.onlyEffects(3)
				r.want(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'c' AND error LIKE '%abandoned%'")
			})
		})
	}
}

func TestMessageWithARunawayStatementIsHeld(t *testing.T) {
	t.Parallel()
	options := map[string]middleware.PluginOption{"single": nil, "groups": middleware.Groups(10)}
	first := need.RowOf(t)
	for i, timeout := range []string{"HandlerTimeout", "Timeout middleware"} {
		for j, mode := range []string{"single", "groups"} {
			t.Run(timeout+"/"+mode, func(t *testing.T) {
				t.Parallel()
				testdb.On(t, testdb.InTurn(first+i+j, testdb.Remote), func(t *testing.T, database *testdb.Database) {
					r, broker := newRig(t, database), aheadtest.NewSingleShard()
					if timeout == "HandlerTimeout" {
						broker.Timeout = time.Second
					} else {
						r.router.AddMiddleware(watermillmw.Timeout(time.Second))
					}
					holdsRunawayStatement(r, broker, options[mode])
				})
			})
		}
	}
}

func holdsRunawayStatement(r *rig, broker *aheadtest.Broker, option middleware.PluginOption) {
	r.exec("CREATE TABLE locked (n int)")
	r.exec("INSERT INTO locked VALUES (0)")
	const others = 20
	for i := range others {
		if i == others/2 {
			broker.Send(event("runaway"))
		}
		broker.Send(event(strconv.Itoa(i)))
	}
	job := must(r.db.BeginTx(r.Context(), nil))(r)
	must(job.ExecContext(r.Context(), "UPDATE locked SET n = 1"))(r)
	r.db.SetMaxOpenConns(2 * testdb.PoolSize)

	retry := middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1})
	r.router.AddPlugin(deduplicate(r.store, byID, retry, option))
	r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		if msg.Metadata["event_id"] != "runaway" {
			return effect(msg)
		}
		// Its context never ends, on purpose. The library would end an ordinary wait for the lock by itself.
		endless := context.WithoutCancel(msg.Context())
		return access.Run(msg.Context(), func(tx access.Session) error {
			runAway := "SET innodb_lock_wait_timeout = 50"
			if core.StoreOf(r.store).Database().Dialect == "postgresql" {
				runAway = "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM locked FOR UPDATE SKIP LOCKED) LOOP " +
					"PERFORM pg_sleep(0.05); END LOOP; END $$"
			}
			if _, err := tx.ExecContext(endless, runAway); err != nil {
				return err
			}
			_, err := tx.ExecContext(endless, "UPDATE locked SET n = 2")
			return err
		})
	})
	r.run(r.router)
	r.await(others, "SELECT COUNT(*) FROM effects")
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'runaway' AND reason = 'failed'")
	noError(r, job.Rollback())
	r.await(1, "SELECT COUNT(*) FROM locked WHERE n = 2")
}

// meanwhile is a logger that takes its time for the first error.
type meanwhile struct {
	watermill.NopLogger
	began, release chan struct{}
	told           *string
}

func (l meanwhile) Error(msg string, _ error, _ watermill.LogFields) {
	if *l.told == "" {
		close(l.began)
		<-l.release
		*l.told = msg
	}
}

func (l meanwhile) With(watermill.LogFields) watermill.LoggerAdapter { return l }

// A handler that takes long is reported, and nothing is logged after the router was closed: that was a data race in
// tests whose log ends with them.
func TestSlowHandlerIsReported(t *testing.T) {
	t.Parallel()
	r, told := sqliteRig(t), ""
	log := meanwhile{began: make(chan struct{}), release: make(chan struct{}), told: &told}
	r.router = must(message.NewRouter(message.RouterConfig{}, log))(t)
	stop := r.handle(func(*message.Message) error {
		<-log.began
		return nil
	})
	go func() { _ = r.broker.Publish("orders", event("1")) }()
	wait.Receive(t, "the report of the slow handler", log.began)
	close(log.release)
	stop()
	if told != "Handler is still running" {
		t.Errorf("the log says %q", told)
	}
}

// takesBack is a broker with one message, whose context has a function to take it back.
type takesBack struct{ *message.Message }

func (takesBack) Close() error { return nil }

func (b takesBack) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	taken, take := context.WithCancelCause(ctx)
	b.SetContext(context.WithValue(taken, takesBack{}, take))
	messages := make(chan *message.Message, 1)
	messages <- b.Message
	go func() { <-ctx.Done(); close(messages) }()
	return messages, nil
}

func TestAHandlerLearnsWhyItsMessageWasTakenBack(t *testing.T) {
	t.Parallel()
	r, reason, cause := sqliteRig(t), errors.New("too slow"), make(chan error, 1)
	r.router.AddPlugin(deduplicate(r.store, byID))
	r.router.AddConsumerHandler("slow", "orders", takesBack{event("1")}, func(msg *message.Message) error {
		msg.Context().Value(takesBack{}).(context.CancelCauseFunc)(reason)
		<-msg.Context().Done()
		cause <- context.Cause(msg.Context())
		return nil
	})
	r.run(r.router)
	if got := wait.Receive(t, "the end of the handler's context", cause); !errors.Is(got, reason) {
		t.Errorf("the cause is %v, want %v", got, reason)
	}
}

// A message waits for the database until the subscriber's time for it is over. It was held, as if its handler had run for too long.
func TestMessageThatOnlyWaitedIsNotHeld(t *testing.T) {
	t.Parallel()
	r, msg := sqliteRig(t), event("1")
	var over atomic.Bool
	db := testdb.Hook(t, r.db, func(ctx context.Context, e sqlhook.Event) error {
		take, ok := ctx.Value(takesBack{}).(context.CancelCauseFunc)
		if !ok || e.Step != sqlhook.Statement || !strings.Contains(e.Query, "processed_messages") || !over.CompareAndSwap(false, true) {
			return nil
		}
		take(prefetch.ErrTimeout)
		<-ctx.Done()
		return ctx.Err()
	})
	r.router.AddPlugin(deduplicate(must(deduplicator.Open(t.Context(), db))(t), byID))
	r.router.AddConsumerHandler("stock", "orders", takesBack{msg}, effect)
	r.run(r.router)
	select {
	case <-msg.Nacked():
	case <-msg.Acked():
		t.Error("it is acknowledged")
	case <-time.After(wait.Limit()):
		wait.TimedOut(t, "the nack of event 1")
	}
	r.want(0, "SELECT COUNT(*) FROM held_messages")
}
