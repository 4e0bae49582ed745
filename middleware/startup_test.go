package middleware_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// slowStart is a Pub/Sub whose last subscription takes a while. It counts what is published before that.
type slowStart struct {
	message.Subscriber
	waiting          atomic.Int32 // Subscriptions that have not been made yet.
	published, early atomic.Int32
}

func (s *slowStart) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	defer s.waiting.Add(-1)
	if s.waiting.Load() == 1 {
		time.Sleep(2 * time.Second) // Longer than the intervals of all polls.
	}
	return s.Subscriber.Subscribe(ctx, topic)
}

func (s *slowStart) Publish(_ string, messages ...*message.Message) error {
	if s.waiting.Load() > 0 {
		s.early.Add(1)
	}
	s.published.Add(int32(len(messages)))
	return nil
}

// GoChannel drops or reorders what is published before its subscriber exists.
func TestStoredMessagesWaitUntilAllHandlersHaveSubscribed(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var fixed atomic.Bool
	handlers := []string{"confirm", "bill"}
	start := func(sub message.Subscriber, pub message.Publisher) (stop func()) {
		r.router.AddPlugin(deduplicate(r.store, byID))
		for _, name := range handlers {
			r.router.AddHandler(name, "orders", sub, name, pub, func(msg *message.Message) ([]*message.Message, error) {
				if msg.Metadata.Get("event_id") == "held" && !fixed.Load() {
					return nil, errors.New("not yet")
				}
				return []*message.Message{event("output")}, nil
			})
		}
		return r.run(r.router)
	}
	stop := start(r.broker, &topic{refuse: func(*message.Message) error { return errors.New("broker is down") }})
	r.publish("orders", event("held"), event("unsent"))
	stop()
	r.exec("UPDATE held_messages SET due_at = held_at")
	r.exec("UPDATE output_messages SET due_at = stored_at")

	fixed.Store(true)
	r.router = newRouter(t)
	pubSub := &slowStart{Subscriber: gochannel.NewGoChannel(gochannel.Config{}, nil)}
	pubSub.waiting.Store(int32(len(handlers)))
	outbox := deduplicator.NewOutbox(r.store, pubSub)
	tx := must(r.db.BeginTx(t.Context(), nil))(t)
	noError(t, outbox.Publish(t.Context(), tx, "mail", event("stored")))
	noError(t, tx.Commit())
	r.router.AddPlugin(outbox.Plugin)
	start(pubSub, pubSub)

	r.await(0, "SELECT (SELECT COUNT(*) FROM held_messages) + (SELECT COUNT(*) FROM output_messages)")
	if early, all := pubSub.early.Load(), pubSub.published.Load(); early > 0 || all < 5 {
		t.Errorf("%d messages were published, with %d calls before the last subscription; want 5 and none", all, early)
	}
}

func TestOutageWhileLanesAreAssignedIsErrUnavailable(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{
		"lane ends": "AND entity > '' ORDER BY entity",
		"list":      "AND reason NOT IN (",
		"move":      "SET entity = ?, position = ?",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := sqliteRig(t)
			r.leaveHeld()
			db := testdb.Hook(t, r.db, func(_ context.Context, e sqlhook.Event) error {
				if strings.Contains(e.Query, statement) {
					return sqlhook.ErrCut
				}
				return nil
			})
			router := newRouter(t)
			router.AddPlugin(deduplicate(must(deduplicator.Open(t.Context(), db))(t), byID, middleware.KeepOrder(byID)))
			router.AddConsumerHandler("stock", "orders", backlogOf(0), effect)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			if err := router.Run(ctx); !errors.Is(err, deduplicator.ErrUnavailable) {
				t.Errorf("Run returns %v", err)
			}
		})
	}
}
