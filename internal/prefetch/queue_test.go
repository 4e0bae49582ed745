package prefetch_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// V24: a handler that does not even notice the end of its context holds up its shard no longer.
func TestHandlerNeverReturnsV24(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		messages := make(chan *message.Message)
		var acked []string
		q := prefetch.NewQueue(prefetch.Subscription{Messages: messages, Timeout: time.Minute, Patience: time.Second, Logger: watermill.NopLogger{}},
			func(payload string) *message.Message { return message.NewMessage("", []byte(payload)) },
			func(payload string) { acked = append(acked, payload) })
		q.Add("1", "2")
		q.End()
		done := make(chan struct{})
		go func() {
			defer close(done)
			q.Run(t.Context(), nil)
		}()
		begin, hangs := time.Now(), <-messages
		<-hangs.Context().Done()
		if took := time.Since(begin); took != time.Minute || !errors.Is(context.Cause(hangs.Context()), prefetch.ErrTimeout) {
			t.Errorf("context ended after %s: %v", took, context.Cause(hangs.Context()))
		}
		for _, want := range []string{"1", "2"} {
			msg := <-messages
			if string(msg.Payload) != want {
				t.Errorf("got %q, want %q", msg.Payload, want)
			}
			msg.Ack()
		}
		<-done
		if len(acked) != 2 {
			t.Errorf("acked %q", acked)
		}
	})
}

// With a CloseTimeout of a few seconds, a message whose handler ignored its context came again before the plugin could
// hold it, and so for ever: its shard stood still.
func TestHangingMessageIsHeldFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		messages := make(chan *message.Message)
		q := prefetch.NewQueue(prefetch.Subscription{Messages: messages, Timeout: time.Minute, Patience: time.Second, Logger: watermill.NopLogger{}},
			func(payload string) *message.Message { return message.NewMessage("", []byte(payload)) }, func(string) {})
		q.Add("1", "2")
		go q.Run(t.Context(), nil)
		hangs := <-messages
		<-hangs.Context().Done()
		time.Sleep(10 * time.Second) // until it is held
		hangs.Ack()
		if next := <-messages; string(next.Payload) != "2" {
			t.Errorf("%s came again", next.Payload)
		}
	})
}

// Held messages on RabbitMQ had no time limit: its subscriber never told the plugin.
func TestReaderLearnsTheTimeout(t *testing.T) {
	t.Parallel()
	var told prefetch.HandlerTimeout
	var subscriptions prefetch.Subscriptions
	_, sub, err := subscriptions.Begin(told.Context(t.Context()), "orders", time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	if told.Get() != time.Minute || sub.Timeout != time.Minute {
		t.Errorf("the reader knows %v, the subscription %v", told.Get(), sub.Timeout)
	}
}

// A graceful shutdown waits until the context of each acked message has ended. It reads no further messages meanwhile.
func TestAckBehindANackEndsItsContextAndCommitsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, reader := prefetch.NewReader(t.Context())
		messages := make(chan *message.Message, prefetch.Window)
		subscription := prefetch.Subscription{
			Reader: reader, Messages: messages, Timeout: time.Hour, Patience: time.Minute, Logger: watermill.NopLogger{},
		}
		q := prefetch.NewQueue(subscription,
			func(payload string) *message.Message { return message.NewMessage("", []byte(payload)) },
			func(payload string) { t.Errorf("%q is committed past a nacked message", payload) })
		q.Add("waiting", "running", "unread")
		go q.Run(ctx, nil)

		waiting, running := <-messages, <-messages
		synctest.Wait()
		waiting.Nack()
		running.Ack()
		synctest.Wait()
		if running.Context().Err() == nil {
			t.Error("the context of the acked message has not ended")
		}
	})
}

func TestTimeoutAlsoAppliesWhileTheShardIsReleased(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		messages, release := make(chan *message.Message), make(chan struct{})
		subscription := prefetch.Subscription{Messages: messages, Timeout: time.Second, Patience: time.Minute, Logger: watermill.NopLogger{}}
		q := prefetch.NewQueue(subscription, func(id string) *message.Message { return message.NewMessage(id, nil) }, func(string) {})
		q.Add("hangs")
		go q.Run(t.Context(), release)

		began, hangs := time.Now(), <-messages
		close(release)
		<-hangs.Context().Done()
		if took, cause := time.Since(began), context.Cause(hangs.Context()); took != time.Second || !errors.Is(cause, prefetch.ErrTimeout) {
			t.Errorf("the context ended after %v: %v", took, cause)
		}
	})
}
