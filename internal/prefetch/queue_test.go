package prefetch_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/drain"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// unordered is a subscription without a [prefetch.Reader]. Use it in a synctest bubble.
type unordered struct {
	prefetch.Subscription
	acked []string // Read it after synctest.Wait.
}

func subscribeUnordered(t *testing.T) *unordered {
	t.Helper()
	_, sub, err := new(prefetch.Subscriptions).Begin(t.Context(), "orders", time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	sub.Patience, sub.Logger = time.Second, watermill.NopLogger{}
	return &unordered{Subscription: sub}
}

// run delivers messages with these UUIDs from a shard. The channel is closed when Run has returned.
func (u *unordered) run(ctx context.Context, release <-chan struct{}, shard int, uuids ...string) <-chan struct{} {
	q := prefetch.NewQueue(u.Subscription,
		func(uuid string) *message.Message { return message.NewMessage(uuid, nil) },
		func(uuid string) { u.acked = append(u.acked, uuid) })
	q.Number = shard
	q.Add(uuids...)
	done := make(chan struct{})
	go func() {
		defer close(done)
		q.Run(ctx, release)
	}()
	return done
}

const noMessage = ""

// awaitNext waits an hour for the next message, which must have this UUID, or must not come for noMessage.
func (u *unordered) awaitNext(t *testing.T, uuid string) *message.Message {
	t.Helper()
	select {
	case msg := <-u.Messages:
		if msg.UUID != uuid {
			t.Fatalf("got message %q, want %q", msg.UUID, uuid)
		}
		return msg
	case <-time.After(time.Hour):
		if uuid != noMessage {
			t.Fatalf("message %q was not delivered", uuid)
		}
		return nil
	}
}

func TestHandlerThatOutlastsItsTimeoutIsAwaitedAndItsAckCounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		u := subscribeUnordered(t)
		u.run(t.Context(), nil, 0, "1", "2")
		began, slow := time.Now(), u.awaitNext(t, "1")
		wait.Receive(t, "the end of the message's context", slow.Context().Done())
		took, cause := time.Since(began), context.Cause(slow.Context())
		if took != time.Minute || !errors.Is(cause, prefetch.ErrTimeout) {
			t.Errorf("the context ended after %s: %v", took, cause)
		}
		u.awaitNext(t, noMessage)
		slow.Ack()
		u.awaitNext(t, "2")
		if !slices.Equal(u.acked, []string{"1"}) {
			t.Errorf("acked %q", u.acked)
		}
	})
}

func TestShardThatComesBackWaitsForItsLastHandler(t *testing.T) {
	t.Parallel()
	for _, interruption := range []string{"lost connection", "rebalance"} {
		t.Run(interruption, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				u := subscribeUnordered(t)
				connection, cut := context.WithCancel(t.Context())
				defer cut()
				release := make(chan struct{})
				done := u.run(connection, release, 3, "1", "2")
				began, running := time.Now(), u.awaitNext(t, "1")
				if interruption == "rebalance" {
					close(release)
				} else {
					cut()
				}
				wait.Receive(t, "the queue to give up its shard", done)
				if took := time.Since(began); took > u.Patience || running.Context().Err() == nil {
					t.Errorf("the shard was given up after %s, with the context's error %v", took, running.Context().Err())
				}

				// A wait for that handler delays no rebalance, and no other shard.
				release = make(chan struct{})
				done = u.run(t.Context(), release, 3, "1", "2")
				u.awaitNext(t, noMessage)
				close(release)
				wait.Receive(t, "the queue to give up its shard", done)
				u.run(t.Context(), nil, 3, "1", "2")
				u.run(t.Context(), nil, 4, "other")
				u.awaitNext(t, "other")
				u.awaitNext(t, noMessage)

				running.Ack()
				u.awaitNext(t, "1")
				if len(u.acked) > 0 {
					t.Errorf("acked %q", u.acked)
				}
			})
		})
	}
}

// oneMessage is a subscriber with the default patience, whose only shard has one message.
type oneMessage struct {
	subscriptions prefetch.Subscriptions
	passedOn      atomic.Bool
}

func (s *oneMessage) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	ctx, sub, err := s.subscriptions.Begin(ctx, topic, 0)
	if err != nil {
		return nil, err
	}
	sub.Patience, sub.Logger = prefetch.DefaultPatience, watermill.NopLogger{}
	q := prefetch.NewQueue(sub, (*message.Message).Copy, func(*message.Message) {})
	q.Nacked = func(*message.Message, bool) bool {
		s.passedOn.Store(true)
		return true
	}
	q.Add(message.NewMessage("1", nil))
	go func() {
		defer sub.Close()
		q.Run(context.WithoutCancel(ctx), ctx.Done())
	}()
	return sub.Messages, nil
}

func (s *oneMessage) Close() error {
	s.subscriptions.Close()
	return nil
}

// The plugin drains its handlers before it lets the subscriber see the shutdown.
func TestShutdownBehindADrainCountsFromItsStart(t *testing.T) {
	t.Parallel()
	const drainTimeout = 15 * time.Second
	for name, nacks := range map[string]bool{"the handler waits for its context": false, "the plugin nacks": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				inner := &oneMessage{}
				ctx, shutDown := context.WithCancel(t.Context())
				defer shutDown()
				messages, err := drain.New(inner, drainTimeout, nil).Subscribe(ctx, "orders")
				if err != nil {
					t.Fatal(err)
				}
				running := wait.Receive(t, "the message", messages)
				time.Sleep(time.Hour)
				began := time.Now()
				shutDown()
				if nacks {
					running.Nack()
				}
				wait.Receive(t, "the subscription to close", messages)
				if took := time.Since(began); !nacks && took != prefetch.DefaultPatience {
					t.Errorf("the shutdown took %s", took)
				}
				if inner.passedOn.Load() {
					t.Error("the broker got the nack, and may dead-letter a healthy message")
				}
			})
		})
	}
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
		hangs := wait.Receive(t, "message 1", messages)
		wait.Receive(t, "the end of the message's context", hangs.Context().Done())
		time.Sleep(10 * time.Second) // until it is held
		hangs.Ack()
		if next := wait.Receive(t, "message 2", messages); string(next.Payload) != "2" {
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

		waiting := wait.Receive(t, "the first message", messages)
		running := wait.Receive(t, "the second message", messages)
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

		began, hangs := time.Now(), wait.Receive(t, "the message", messages)
		close(release)
		wait.Receive(t, "the end of the message's context", hangs.Context().Done())
		if took, cause := time.Since(began), context.Cause(hangs.Context()); took != time.Second || !errors.Is(cause, prefetch.ErrTimeout) {
			t.Errorf("the context ended after %v: %v", took, cause)
		}
	})
}

func TestLinesAboutAReadersOverdueMessageNameItsEntity(t *testing.T) {
	t.Parallel()
	for _, supervises := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			ctx, reader := prefetch.NewReader(t.Context())
			if supervises {
				reader.Supervise()
			}
			log, msg := logs.NewRecorder(), message.NewMessage("1", nil)
			msg.Metadata[envelope.PartitionKey] = "order-7"
			sub := prefetch.Subscription{Reader: reader, Messages: make(chan *message.Message), Timeout: time.Second, Logger: log}
			q := prefetch.NewQueue(sub, (*message.Message).Copy, func(*message.Message) {})
			q.Add(msg)
			go q.Run(ctx, nil)
			overdue := wait.Receive(t, "the message", sub.Messages)
			wait.Receive(t, "the end of the message's context", overdue.Context().Done())
			if lines := log.Errors(); len(lines) != 1 || lines[0].Fields["entity"] != "order-7" {
				t.Errorf("logged %v", lines)
			}
		})
	}
}

// Without Concurrency, only the middlewares read the entity, and this message has no partition key in its place.
func TestLineAboutAnOverdueMessageNamesTheEntityThatAMiddlewareHasRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		u, log, quiet := subscribeUnordered(t), logs.NewRecorder(), middleware.Logger(watermill.NopLogger{})
		u.Logger = log
		failures := testdb.Must(middleware.NewFailureHandling(nil, &deadLetters{}, nil, "poison", quiet))(t)
		entity := func(*message.Message) (string, error) { return "order-7", nil }
		partitioning := testdb.Must(middleware.NewPartitioning(entity, quiet))(t)
		handle := failures(partitioning(func(msg *message.Message) ([]*message.Message, error) {
			<-msg.Context().Done()
			return nil, nil
		}))

		ctx, stop := context.WithCancel(t.Context())
		done := u.run(ctx, nil, 0, "1")
		overdue := u.awaitNext(t, "1")
		testdb.Must(handle(overdue))(t)
		overdue.Ack()
		stop()
		wait.Receive(t, "the end of the queue", done)
		if lines := log.Errors(); len(lines) != 1 || lines[0].Fields["entity"] != "order-7" {
			t.Errorf("logged %v", lines)
		}
	})
}
