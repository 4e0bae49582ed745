package middleware_test

import (
	"errors"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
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
