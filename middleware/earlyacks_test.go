package middleware_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These tests are about subscriber decorators that ack a message before it is handled. The broker never redelivers such
// a message, so the plugin would lose it with a nack.

// backlogIDs are the events that [rig.startBacklog] sends.
const backlogIDs = "a b c d e f g h i j k l m n o p q r s t"

// decoration is what a subscriber decorator passes on for a message.
type decoration func(*message.Message) *message.Message

func ackedThenCopied(msg *message.Message) *message.Message {
	msg.Ack()
	return msg.Copy()
}

func copiedThenAcked(msg *message.Message) *message.Message {
	time.AfterFunc(time.Microsecond, func() { msg.Ack() })
	return msg.Copy()
}

func passedOnThenAcked(msg *message.Message) *message.Message {
	time.AfterFunc(time.Microsecond, func() { msg.Ack() })
	return msg
}

func renamedThenAcked(msg *message.Message) *message.Message {
	renamed := copiedThenAcked(msg)
	renamed.UUID = watermill.NewUUID()
	return renamed
}

// startBacklog sends one entity's events through a decorator that uses the context of Subscribe. Each takes the given
// time in a middleware, unless its context ends.
func (r *rig) startBacklog(replace decoration, each time.Duration, opts ...middleware.PluginOption) (*aheadtest.Broker, *message.Handler) {
	broker := aheadtest.NewSingleShard()
	for id := range strings.FieldsSeq(backlogIDs) {
		broker.Send(keyedEvent{id: id, order: "order", partitionKey: "order"}.message())
	}
	r.router.AddMiddleware(before(func(msg *message.Message) error {
		select {
		case <-time.After(each):
		case <-msg.Context().Done():
		}
		return msg.Context().Err()
	}))
	r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	handler := r.router.AddConsumerHandler("stock", "orders", rebasing{broker, replace}, r.logged())
	r.run(r.router)
	return broker, handler
}

func TestShutdownFinishesTheMessagesThatADecoratorHasAcked(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		replace   decoration
		isOrdered bool
	}{
		"before it passes on a copy":      {replace: ackedThenCopied},
		"after it has passed on a copy":   {replace: copiedThenAcked, isOrdered: true},
		"after it has passed on the same": {replace: passedOnThenAcked, isOrdered: true},
		"after a copy with another UUID":  {replace: renamedThenAcked, isOrdered: true},
	} {
		for mode, opts := range map[string][]middleware.PluginOption{
			"one at a time": nil, "Groups": {middleware.Groups(5)}, "Concurrency": {keepOrder, middleware.Concurrency(4)},
		} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				t.Parallel()
				virtual(t, func(r *rig) {
					broker, handler := r.startBacklog(c.replace, 500*time.Millisecond, opts...)
					time.Sleep(time.Second / 4)
					broker.AwaitAcks(r)
					require.Empty(r, r.order(), "all messages are acked before their effects")
					// The Router's Close would hold a mutex against further messages, which halts virtual time.
					handler.Stop()
					wait.Receive(r, "the handler's end", handler.Stopped())

					require.ElementsMatch(r, strings.Fields(backlogIDs), r.order())
					if c.isOrdered {
						r.wantOrder(backlogIDs)
					}
				})
			})
		}
	}
}

func TestMessagesThatADecoratorHasAckedOutlastTheirShard(t *testing.T) {
	t.Parallel()
	for name, takeBack := range map[string]func(*aheadtest.Broker, int){
		"rebalance": (*aheadtest.Broker).Release, "lost connection": (*aheadtest.Broker).Lose,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				broker, _ := r.startBacklog(copiedThenAcked, time.Second)
				time.Sleep(2500 * time.Millisecond)
				r.wantOrder("a b")
				takeBack(broker, 0)

				time.Sleep(time.Minute)
				r.wantOrder(backlogIDs)
			})
		})
	}
}

func TestShutdownGivesBackTheCopiesWhoseOriginalsAreNotAcked(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ ackedEarly, want string }{
		"none is acked":  {want: "a b"},
		"some are acked": {ackedEarly: "a e s", want: "a b e s"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var arrived atomic.Int32
				r.startBacklog(func(msg *message.Message) *message.Message {
					arrived.Add(1)
					if strings.Contains(c.ackedEarly, msg.Metadata["event_id"]) {
						return copiedThenAcked(msg)
					}
					return standIn(msg, msg.UUID)
				}, time.Second)
				time.Sleep(2500 * time.Millisecond)
				require.EqualValues(r, 20, arrived.Load())
				require.NoError(r, r.router.Close())

				r.wantOrder(c.want)
			})
		})
	}
}

func TestShutdownEndsAlthoughTheMessagesThatADecoratorHasAckedTakeTooLong(t *testing.T) {
	t.Parallel()
	for name, replace := range map[string]decoration{"traced": copiedThenAcked, "untraceable": renamedThenAcked} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				logged := r.captureErrors()
				r.startBacklog(replace, 6*time.Second)
				time.Sleep(time.Second / 2)
				require.NoError(r, r.router.Close())
				synctest.Wait() // The Router logs the subscriber's error on another goroutine.

				done := r.order()
				require.NotEmpty(r, done)
				require.Equal(r, strings.Fields(backlogIDs)[:len(done)], done)
				require.Contains(r, logged(), fmt.Sprintf("%d messages were still running", 20-len(done)))
			})
		})
	}
}
