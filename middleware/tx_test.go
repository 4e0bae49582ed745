package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestWithTxSharesCodeWithHandlers(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	if _, ok := middleware.TxFrom(t.Context()); ok || middleware.Commit(t.Context()) == nil {
		t.Error("a plain context has a transaction")
	}
	publisher := deduplicator.NewOutbox(r.store, &topic{}).Publisher()
	for _, commits := range []bool{false, true} {
		tx := must(r.db.BeginTx(t.Context(), nil))(t)
		msg, called := event("1"), false
		msg.SetContext(middleware.WithTx(t.Context(), tx))
		noError(t, errors.Join(effect(msg), publisher.Publish("out", msg)))
		middleware.AfterCommit(msg.Context(), func() { called = true })
		if !commits {
			noError(t, tx.Rollback())
		}
		if err := middleware.Commit(msg.Context()); (err == nil) != commits || called != commits {
			t.Errorf("Commit returned %v, and AfterCommit ran: %t", err, called)
		}
	}
	r.onlyEffects(1)
	r.want(1, "SELECT COUNT(*) FROM output_messages")
}

func TestPanicAfterCommitUndoesNothing(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var visible atomic.Int64
	r.handle(func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { panic("cache") })
		middleware.AfterCommit(msg.Context(), func() { visible.Add(int64(r.count("SELECT COUNT(*) FROM effects"))) })
		return effect(msg)
	})
	r.publish("orders", event("1"))
	if visible.Load() != 1 || r.held() != "" {
		t.Errorf("the second function saw %d effects; held for %q", visible.Load(), r.held())
	}
}

func TestInTransactionCannotCommitAFailedOrRepeatedCall(t *testing.T) {
	t.Parallel()
	swallow := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			defer func() { _ = recover() }()
			_, _ = next(msg)
			return nil, nil
		}
	}
	for name, tt := range map[string]struct {
		middleware message.HandlerMiddleware
		handler    message.NoPublishHandlerFunc
		effects    int
		held       string
	}{
		"well behaved":     {swallow, effect, 2, ""},
		"swallows":         {swallow, returning(middleware.Permanent(errNotYet)), 0, "permanent"},
		"swallows a panic": {swallow, func(*message.Message) error { panic("no") }, 0, "failed"},
		"retries":          {watermillmw.Retry{MaxRetries: 1}.Middleware, effectAndFail(), 0, "failed"},
		"calls twice":      {watermillmw.Duplicator, effect, 0, "failed"},
	} {
		r := sqliteRig(t)
		r.handle(tt.handler, middleware.InTransaction(tt.middleware, before(effect)), manualOnly)
		r.publish("orders", event("1"), event("1"))
		if got := r.count("SELECT COUNT(*) FROM effects"); got != tt.effects || r.held() != tt.held {
			t.Errorf("%s: %d writes and held for %q, want %d and %q", name, got, r.held(), tt.effects, tt.held)
		}
	}
}

// At these levels InnoDB locks the gaps between rows, which messages of different entities share.
func TestUnrelatedMessagesWithOutputsRunOnceAboveReadCommitted(t *testing.T) {
	t.Parallel()
	const shards, total = 4, 80
	for _, level := range []sql.IsolationLevel{sql.LevelRepeatableRead, sql.LevelSerializable} {
		for _, outputs := range []int{1, 3} {
			t.Run(level.String()+"/"+strconv.Itoa(outputs), func(t *testing.T) {
				t.Parallel()
				r := newRig(t, testdb.Create(t, testdb.MySQL))
				store := must(deduplicator.Open(t.Context(), r.db, deduplicator.Isolation(level)))(t)
				broker := aheadtest.New(shards)
				for i := range total {
					broker.Add(i%shards, event(strconv.Itoa(i), "entity", strconv.Itoa(i)))
				}
				var calls atomic.Int32
				r.router.AddPlugin(deduplicate(store, byID, middleware.KeepOrder(ordering.FromMetadata("entity"))))
				out := gochannel.NewGoChannel(gochannel.Config{}, nil)
				r.router.AddHandler("confirm", "orders", broker, "confirmed", out, func(msg *message.Message) ([]*message.Message, error) {
					calls.Add(1)
					time.Sleep(time.Until(time.Now().Truncate(10 * time.Millisecond).Add(10 * time.Millisecond))) // They end together.
					var confirmations []*message.Message
					for range outputs {
						confirmations = append(confirmations, event("out", ordering.PartitionKeyMetadata, msg.Metadata["entity"]))
					}
					return confirmations, effect(msg)
				})
				r.run(r.router)
				r.await(total, "SELECT COUNT(*) FROM effects")
				r.await(0, "SELECT COUNT(*) FROM output_messages")
				if calls.Load() != total {
					t.Errorf("%d calls for %d messages", calls.Load(), total)
				}
			})
		}
	}
}

// Code that assigns ctx = middleware.WithTx(ctx, tx) begins its next step with the context of one that has committed.
func TestAfterCommitOfALaterStepWaitsForTheMessage(t *testing.T) {
	onJoined(t, testdb.Servers, func(r *joinRig) {
		var calls []string
		stepsAnd := func(result error) txBody {
			return func(ctx context.Context) error {
				for _, name := range []string{"a", "b", "c"} {
					ctx = middleware.WithTx(ctx, r.beginAndInsert(ctx, name))
					middleware.AfterCommit(ctx, func() { calls = append(calls, name) })
					if err := middleware.Commit(ctx); err != nil {
						return err
					}
				}
				return result
			}
		}
		wantErrorIs(r, r.runAsHandler(stepsAnd(errNotYet)), errNotYet)
		wantEqual(r, nil, calls)
		r.wantCommittedAndClear()

		noError(r, r.runAsHandler(stepsAnd(nil)))
		wantEqual(r, []string{"a", "b", "c"}, calls)
		r.wantCommittedAndClear("a", "b", "c")

		// Outside a handler, each step is a transaction of its own.
		calls = nil
		wantErrorIs(r, stepsAnd(errNotYet)(r.Context()), errNotYet)
		wantEqual(r, []string{"a", "b", "c"}, calls)
	})
}
