package middleware_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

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
	r.router.AddPlugin(middleware.Deduplicate(r.store, byID))
	r.router.AddConsumerHandler("slow", "orders", takesBack{event("1")}, func(msg *message.Message) error {
		msg.Context().Value(takesBack{}).(context.CancelCauseFunc)(reason)
		<-msg.Context().Done()
		cause <- context.Cause(msg.Context())
		return nil
	})
	r.run(r.router)
	if got := <-cause; !errors.Is(got, reason) {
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
	r.router.AddPlugin(middleware.Deduplicate(must(deduplicator.Open(t.Context(), db))(t), byID))
	r.router.AddConsumerHandler("stock", "orders", takesBack{msg}, effect)
	r.run(r.router)
	select {
	case <-msg.Nacked():
	case <-msg.Acked():
		t.Error("it is acknowledged")
	}
	r.want(0, "SELECT COUNT(*) FROM held_messages")
}
