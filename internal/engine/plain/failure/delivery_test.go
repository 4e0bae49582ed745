package failure_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

var quiet = middleware.Logger(watermill.NopLogger{})

// service has one handler and no database, and runs in virtual time. It is its own poison queue.
type service struct {
	*testing.T
	broker          *aheadtest.Broker
	log             *logs.Recorder
	beforePublish   func()
	refusals        atomic.Int32 // The poison queue refuses this many publishes.
	calls, poisoned atomic.Int32
}

func onService(t *testing.T, test func(s *service)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(newService(t)) })
}

// onServiceWithStore is onService for a test that needs a database after all.
func onServiceWithStore(t *testing.T, test func(s *service, store *deduplicator.Store)) {
	t.Helper()
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		test(newService(t), testdb.Must(deduplicator.Open(t.Context(), db))(t))
	})
}

func newService(t *testing.T) *service {
	s := &service{T: t, broker: aheadtest.New(1), log: logs.NewRecorder(), beforePublish: func() {}}
	s.broker.Counted = new(atomic.Int32)
	return s
}

func (s *service) Publish(string, ...*message.Message) error {
	s.beforePublish()
	if s.refusals.Add(-1) >= 0 {
		return errors.New("the poison queue is unavailable")
	}
	s.poisoned.Add(1)
	return nil
}

func (s *service) Close() error { return nil }

func (s *service) failureHandling(opts ...middleware.FailureOption) message.HandlerMiddleware {
	handling, err := middleware.NewFailureHandling(nil, s, nil, "poison", append(opts, middleware.Logger(s.log))...)
	require.NoError(s, err)
	return handling
}

// onePlace makes each message an entity of its own, and runs one attempt at a time.
func (s *service) onePlace() message.HandlerMiddleware {
	byUUID := func(msg *message.Message) (string, error) { return msg.UUID, nil }
	partitioning, err := middleware.NewPartitioning(byUUID, middleware.Concurrency(1), quiet)
	require.NoError(s, err)
	return partitioning
}

// startAndSendFirst runs the handler, and sends it the message "1".
func (s *service) startAndSendFirst(handler message.NoPublishHandlerFunc, middlewares ...message.HandlerMiddleware) (stop func()) {
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(middlewares...)
	router.AddConsumerHandler("stock", "orders", s.broker, func(msg *message.Message) error {
		s.calls.Add(1)
		return handler(msg)
	})
	stop = routers.Run(s, router)
	s.broker.Add(0, message.NewMessage("1", nil))
	return stop
}

func failsWith(err error) message.NoPublishHandlerFunc {
	return func(*message.Message) error { return err }
}

func hangs(msg *message.Message) error {
	<-msg.Context().Done()
	return msg.Context().Err()
}

func TestEarlierOfTwoDeadlinesLeavesTimeForTheDeadLetter(t *testing.T) {
	t.Parallel()
	for name, deadline := range map[string]struct{ ofContext, ofAck time.Duration }{
		"context": {10 * time.Second, time.Minute}, "ack": {time.Minute, 10 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				s.startAndSendFirst(hangs, watermillmw.Timeout(deadline.ofContext), s.failureHandling(middleware.AckDeadline(deadline.ofAck)))
				time.Sleep(9 * time.Second)
				require.EqualValues(s, 1, s.poisoned.Load())
			})
		})
	}
}

func TestMessageThatArrivesAfterItsDeadlineIsNeitherPoisonedNorCounted(t *testing.T) {
	onService(t, func(s *service) {
		var hasArrived atomic.Bool
		note := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) { hasArrived.Store(true); return next(msg) }
		}
		s.startAndSendFirst(hangs, note, watermillmw.Timeout(0), s.failureHandling())
		time.Sleep(time.Second)
		require.True(s, hasArrived.Load(), "the message has not arrived")
		require.Zero(s, s.calls.Load())
		require.Zero(s, s.poisoned.Load())
		require.Zero(s, s.broker.Counted.Load())
	})
}

func TestPermanentErrorPoisonsAlthoughAnOutageHasUsedPartOfTheDeadline(t *testing.T) {
	onService(t, func(s *service) {
		s.startAndSendFirst(func(msg *message.Message) error {
			if s.calls.Load() == 1 {
				return deduplicator.ErrUnavailable
			}
			return middleware.Permanent(hangs(msg))
		}, s.failureHandling(middleware.AckDeadline(10*time.Second)))
		time.Sleep(9 * time.Second)
		require.EqualValues(s, 1, s.poisoned.Load())
	})
}

// Only one attempt runs at a time, so the retry of message 1 waits behind message 2 for 7 of its 10 seconds. Message 1
// is therefore not to blame when its deadline passes.
func TestDeadlinePoisonsNoMessageThatHasQueuedForItsPlace(t *testing.T) {
	onService(t, func(s *service) {
		s.startAndSendFirst(func(msg *message.Message) error {
			switch s.calls.Load() {
			case 1: // Message 1 fails with an error in its data, which frees its place during the backoff.
				s.broker.Add(0, message.NewMessage("2", nil))
				return json.Unmarshal(nil, new(string))
			case 2: // Message 2 runs during that backoff.
				time.Sleep(7 * time.Second)
			case 3: // The retry of message 1 meets its deadline. The fourth call is its redelivery.
				return hangs(msg)
			}
			return nil
		}, s.failureHandling(middleware.AckDeadline(10*time.Second)), s.onePlace())
		s.broker.AwaitAcks(s)
		require.Zero(s, s.poisoned.Load())
		require.EqualValues(s, 4, s.calls.Load())
	})
}

// The plugin nacks in this way when it gives up on a call.
func TestNackWhileTheDeadLetterIsPublishedDoesNotCount(t *testing.T) {
	onService(t, func(s *service) {
		arrived := make(chan *message.Message, 2)
		note := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) { arrived <- msg; return next(msg) }
		}
		s.beforePublish = sync.OnceFunc(func() { (<-arrived).Nack(); time.Sleep(time.Millisecond) })
		s.startAndSendFirst(failsWith(middleware.Permanent(errors.New("rejected"))), note, s.failureHandling())
		s.broker.AwaitAcks(s)
		require.EqualValues(s, 2, s.calls.Load())
		require.Zero(s, s.broker.Counted.Load())
	})
}

// A broker that has run out of memory blocks its publishers, and goes on delivering.
func TestOtherEntitiesRunWhileADeadLetterIsPublished(t *testing.T) {
	onService(t, func(s *service) {
		s.beforePublish = func() { time.Sleep(time.Minute) }
		s.startAndSendFirst(func(msg *message.Message) error {
			if msg.UUID == "1" {
				return middleware.Permanent(errors.New("rejected"))
			}
			return nil
		}, s.failureHandling(), s.onePlace())
		s.broker.Add(0, message.NewMessage("2", nil))
		time.Sleep(time.Second)
		assert.EqualValues(s, 2, s.calls.Load())
		assert.Zero(s, s.poisoned.Load(), "the publish has not blocked")
		s.broker.AwaitAcks(s)
		require.EqualValues(s, 1, s.poisoned.Load())
	})
}

// sendEntities adds n messages, each of an entity of its own.
func (s *service) sendEntities(prefix string, n int) {
	for i := range n {
		s.broker.Add(0, message.NewMessage(fmt.Sprint(prefix, i), nil))
	}
}

// rejectsBad fails permanently for the messages whose UUID begins with "bad".
func rejectsBad(msg *message.Message) error {
	if strings.HasPrefix(msg.UUID, "bad") {
		return middleware.Permanent(errors.New("rejected"))
	}
	return nil
}

// Watermill's AMQP publisher opens a channel for each call, and a connection has only so many.
func TestBurstOfDeadLettersIsPublishedSixteenAtATimeAndStopsNoOtherEntity(t *testing.T) {
	onService(t, func(s *service) {
		const bad, healthy = 40, 5
		var publishes atomic.Int32
		s.broker.Timeout = time.Minute
		s.beforePublish = func() { publishes.Add(1); time.Sleep(2 * s.broker.Timeout) }
		s.startAndSendFirst(rejectsBad, s.failureHandling(), s.onePlace())
		s.broker.AwaitAcks(s) // The subscription now has its Concurrency.
		s.sendEntities("bad", bad)
		s.sendEntities("healthy", healthy)
		time.Sleep(time.Second)
		require.EqualValues(s, 16, publishes.Load())
		require.EqualValues(s, 1+bad+healthy, s.calls.Load())

		s.broker.AwaitAcks(s)
		require.EqualValues(s, bad, s.poisoned.Load())
		require.EqualValues(s, 1+bad+healthy, s.calls.Load(), "the HandlerTimeout has passed for a queued dead letter")
	})
}

func TestHandOverDoesNotWaitForQueuedDeadLetters(t *testing.T) {
	onService(t, func(s *service) {
		const bad = 40
		var publishes atomic.Int32
		s.beforePublish = func() { publishes.Add(1); time.Sleep(time.Second) }
		s.startAndSendFirst(rejectsBad, s.failureHandling(), s.onePlace())
		s.broker.AwaitAcks(s)
		s.sendEntities("bad", bad)
		synctest.Wait()
		began := time.Now()
		s.broker.Release(0)
		require.Less(s, time.Since(began), 2*time.Second)

		s.broker.AwaitAcks(s)
		require.GreaterOrEqual(s, int(s.poisoned.Load()), bad)
		require.Zero(s, s.broker.Counted.Load())
	})
}

// The two seconds that are reserved for the dead letters would not suffice if they took turns.
func TestBurstOfMessagesThatMissTheirDeadlineIsPoisonedAtOnce(t *testing.T) {
	onService(t, func(s *service) {
		const messages = 40
		s.beforePublish = func() { time.Sleep(1500 * time.Millisecond) }
		handle := watermillmw.Timeout(10 * time.Second)(s.failureHandling()(func(msg *message.Message) ([]*message.Message, error) {
			return nil, hangs(msg)
		}))
		var deliveries sync.WaitGroup
		for i := range messages {
			deliveries.Go(func() {
				_, err := handle(message.NewMessage(fmt.Sprint(i), nil))
				assert.NoError(s, err)
			})
		}
		deliveries.Wait()
		require.EqualValues(s, messages, s.poisoned.Load())
	})
}

func TestBlockedDeadLetterHoldsBackItsEntityButNotAShutdown(t *testing.T) {
	onService(t, func(s *service) {
		unblock := make(chan struct{})
		defer close(unblock)
		s.beforePublish = func() { <-unblock }
		oneEntity := func(*message.Message) (string, error) { return "order", nil }
		partitioning := testdb.Must(middleware.NewPartitioning(oneEntity, middleware.Concurrency(4), quiet))(s)
		s.startAndSendFirst(func(msg *message.Message) error {
			if msg.UUID == "2" {
				return middleware.Permanent(errors.New("rejected"))
			}
			return nil
		}, s.failureHandling(), partitioning)
		s.broker.AwaitAcks(s) // The subscription now has its Concurrency.
		s.broker.Add(0, message.NewMessage("2", nil))
		s.broker.Add(0, message.NewMessage("3", nil))
		time.Sleep(time.Hour)
		require.EqualValues(s, 2, s.calls.Load())
		require.NoError(s, s.broker.Close())
		require.EqualValues(s, 2, s.calls.Load())
	})
}

func TestHandlerTimeoutDoesNotPassWhileADeadLetterIsPublished(t *testing.T) {
	onService(t, func(s *service) {
		s.broker.Timeout = time.Minute
		s.beforePublish = sync.OnceFunc(func() { time.Sleep(5 * s.broker.Timeout) })
		s.refusals.Store(1)
		s.startAndSendFirst(failsWith(middleware.Permanent(errors.New("rejected"))), s.failureHandling())
		s.broker.AwaitAcks(s)
		require.EqualValues(s, 1, s.calls.Load())
		require.EqualValues(s, 1, s.poisoned.Load())
	})
}

func TestOnlyADeadLetterWhosePublishBlocksIsLoggedAsWaiting(t *testing.T) {
	t.Parallel()
	for takes, isLogged := range map[time.Duration]bool{10 * time.Second: false, 10 * time.Minute: true} {
		t.Run(takes.String(), func(t *testing.T) {
			onService(t, func(s *service) {
				s.beforePublish = func() { time.Sleep(takes) }
				s.startAndSendFirst(failsWith(middleware.Permanent(errors.New("rejected"))), s.failureHandling())
				s.broker.AwaitAcks(s)
				require.Equal(s, isLogged, slices.ContainsFunc(s.log.Errors(), func(entry logs.Entry) bool {
					return entry.Msg == "Message waits" && entry.Fields["reason"] == "poison_queue"
				}))
			})
		})
	}
}

func TestPanicOfThePoisonPublisherCountsAsARefusal(t *testing.T) {
	onService(t, func(s *service) {
		var publishes atomic.Int32
		s.beforePublish = func() {
			if publishes.Add(1) <= 3 {
				panic("the publisher has a defect")
			}
		}
		s.startAndSendFirst(failsWith(middleware.Permanent(errors.New("rejected"))), s.failureHandling())
		s.broker.AwaitAcks(s)
		require.EqualValues(s, 1, s.calls.Load())
		require.EqualValues(s, 1, s.poisoned.Load())
	})
}

// panickingObserver is a FailureObserver that panics in one of its functions.
type panickingObserver struct {
	middleware.Observer
	function string
}

func (o panickingObserver) enter(function string) {
	if function == o.function {
		panic("the observer has a defect")
	}
}

func (panickingObserver) Watch(string)                              {}
func (o panickingObserver) Poisoned(context.Context, string, error) { o.enter("Poisoned") }

func (o panickingObserver) Waits(context.Context, string) func() {
	o.enter("Waits")
	return func() { o.enter("ended") }
}

func TestPanicOfAFailureObserverIsOnlyLogged(t *testing.T) {
	t.Parallel()
	for function, lines := range map[string]int{"Poisoned": 1, "Waits": 1, "ended": 1, "none": 0} {
		t.Run(function, func(t *testing.T) {
			onServiceWithStore(t, func(s *service, store *deduplicator.Store) {
				observe := middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) {
					return panickingObserver{function: function}, nil
				})
				handling := testdb.Must(middleware.NewFailureHandling(store, s, nil, "poison", observe, middleware.Logger(s.log)))(s)
				s.startAndSendFirst(failsWith(middleware.Permanent(errors.New("rejected"))), handling)
				time.Sleep(time.Minute)
				require.EqualValues(s, 1, s.calls.Load())
				require.EqualValues(s, 1, s.poisoned.Load())
				isOther := func(entry logs.Entry) bool { return entry.Msg != "FailureObserver panicked" }
				require.Len(s, slices.DeleteFunc(s.log.Errors(), isOther), lines)
			})
		})
	}
}

func TestMessageWithAMissingParentGetsNoAttemptAfterTheShutdown(t *testing.T) {
	onService(t, func(s *service) {
		stop := s.startAndSendFirst(failsWith(&pgconn.PgError{Code: "23503"}), s.failureHandling(), s.onePlace())
		synctest.Wait()
		stop()
		require.EqualValues(s, 1, s.calls.Load())
		require.Zero(s, s.poisoned.Load())
	})
}

func TestHandOverAppliesAWaitingMessageOnceBehindAnEarlierMiddleware(t *testing.T) {
	t.Parallel()
	for name, earlier := range map[string]func(*service, message.HandlerFunc, *message.Message) error{
		"swallows the error": func(_ *service, next message.HandlerFunc, msg *message.Message) error {
			_, _ = next(msg)
			return nil
		},
		"retries": func(_ *service, next message.HandlerFunc, msg *message.Message) error {
			_, err := next(msg)
			if err != nil {
				_, err = next(msg)
			}
			return err
		},
		"cleans up": func(s *service, next message.HandlerFunc, msg *message.Message) error {
			_, err := next(msg)
			time.Sleep(time.Second)
			assert.NoError(s, msg.Context().Err())
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				first := func(next message.HandlerFunc) message.HandlerFunc {
					return func(msg *message.Message) ([]*message.Message, error) { return nil, earlier(s, next, msg) }
				}
				s.startAndSendFirst(func(*message.Message) error {
					if s.calls.Load() == 1 {
						return deduplicator.ErrUnavailable
					}
					return nil
				}, first, s.failureHandling())
				synctest.Wait()
				s.broker.Release(0)
				s.broker.AwaitAcks(s)
				require.EqualValues(s, 2, s.calls.Load())
				require.Zero(s, s.broker.Counted.Load())
			})
		})
	}
}

func TestHandOverKeepsASplitMessageWhoseLastPartSucceeds(t *testing.T) {
	onService(t, func(s *service) {
		split := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				for _, part := range []string{"first", "last"} {
					_, _ = next(message.NewMessageWithContext(msg.Context(), msg.UUID, []byte(part)))
				}
				return nil, nil
			}
		}
		var handled []string
		s.startAndSendFirst(func(msg *message.Message) error {
			if s.calls.Load() == 1 {
				return deduplicator.ErrUnavailable
			}
			handled = append(handled, string(msg.Payload))
			return nil
		}, split, s.failureHandling())
		synctest.Wait()
		s.broker.Release(0)
		s.broker.AwaitAcks(s)
		require.Contains(s, handled, "first")
	})
}

// Nobody would redeliver the message, so to ignore its ack would stall the shard.
func TestAckOfAnInterruptedMessageCountsWithoutAHandOver(t *testing.T) {
	onService(t, func(s *service) {
		givesUp := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				ctx, cancel := context.WithCancel(msg.Context())
				time.AfterFunc(time.Second, cancel)
				msg.SetContext(ctx)
				_, _ = next(msg)
				return nil, nil
			}
		}
		s.startAndSendFirst(hangs, givesUp, s.failureHandling())
		s.broker.AwaitAcks(s)
		require.EqualValues(s, 1, s.calls.Load())
	})
}

// GoChannel can hand a context on to a later message, which must not look as if it passed the middleware twice.
func TestMessageMayComeBackWithTheContextOfAnAttemptThatHasEnded(t *testing.T) {
	onService(t, func(s *service) {
		handle := s.failureHandling()(message.PassthroughHandler)
		outputs, err := handle(message.NewMessage("1", nil))
		require.NoError(s, err)
		_, err = handle(outputs[0])
		require.NoError(s, err)
	})
}
