package middleware_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// Package prefetch tests the rules of NewPartitioning's Concurrency under random faults.

// attemptLog is a middleware that records the event id of each attempt.
type attemptLog struct {
	mu  sync.Mutex
	ids []string
}

func (l *attemptLog) record(next message.HandlerFunc) message.HandlerFunc {
	return before(func(msg *message.Message) error {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.ids = append(l.ids, msg.Metadata["event_id"])
		return nil
	})(next)
}

func (l *attemptLog) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Join(l.ids, " ")
}

// eventsOfOrders returns events of as many orders. Their ids are the prefix with a number.
func eventsOfOrders(prefix string, n int) (events []*message.Message) {
	for i := range n {
		events = append(events, orderEvent{id: fmt.Sprint(prefix, i), order: fmt.Sprint(prefix, i), version: "2"}.message())
	}
	return events
}

// sendOrders adds one event for each of n orders, and then lets a second pass.
func (r *failureRig) sendOrders(prefix string, n int) {
	r.shard.Send(eventsOfOrders(prefix, n)...)
	time.Sleep(time.Second)
}

func (r *failureRig) concurrency(n int) message.HandlerMiddleware {
	return r.partitioning(middleware.Concurrency(n))
}

func hasIDPrefix(msg *message.Message, prefix string) bool {
	return strings.HasPrefix(msg.Metadata["event_id"], prefix)
}

// startOn runs the handler "stock" on a broker that the test has configured.
func (r *failureRig) startOn(broker *aheadtest.Broker, handler message.NoPublishHandlerFunc, all ...message.HandlerMiddleware) {
	r.router.AddConsumerHandler("stock", "orders", broker, handler).AddMiddleware(all...)
	r.run(r.router)
}

// ifBad calls handler for the events whose ids begin with "bad".
func ifBad(handler message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		if hasIDPrefix(msg, "bad") {
			return handler(msg)
		}
		return nil
	}
}

// errInvalidData is how PostgreSQL refuses a value.
var errInvalidData = &pgconn.PgError{Code: "22P02"}

// failsIfBad asks for the next attempt after a pause, during which only a permit or a data error frees the place.
func failsIfBad(err error, pause time.Duration) message.NoPublishHandlerFunc {
	return ifBad(failsWith(middleware.RetryAfter(err, pause)))
}

func sleepsASecond(*message.Message) error {
	time.Sleep(time.Second)
	return nil
}

func TestFreePlaceGoesToAReturningMessageAndThenToTheShardsInTurn(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "one place", func(r *failureRig) {
		broker, attempts := aheadtest.New(2), &attemptLog{}
		r.router.AddMiddleware(r.failureHandling(), r.concurrency(1), attempts.record,
			before(failsIfBad(errInvalidData, 4500*time.Millisecond)))
		r.router.AddConsumerHandler("stock", "orders", broker, sleepsASecond)
		r.run(r.router)
		broker.Add(0, slices.Concat(eventsOfOrders("bad", 1), eventsOfOrders("a", 4))...)
		time.Sleep(time.Millisecond)
		broker.Add(1, eventsOfOrders("b", 3)...)
		time.Sleep(8 * time.Second)
		wantEqual(r, "bad0 a0 a1 b0 a2 b1 bad0 a3 b2", attempts.String())
	})
}

func TestFailedMessagesStepAsideAsFarAsCompletedOnesHaveEarnedIt(t *testing.T) {
	t.Parallel()
	const places = 3
	for name, test := range map[string]struct {
		completed, started int
		err                error
	}{
		"no permit":      {9, places, errNotYet},
		"two permits":    {29, places + 2, errNotYet},
		"few are saved":  {200, 2 * places, errNotYet},
		"a wait":         {10, places + 1, deduplicator.ErrUnavailable},
		"a data error":   {0, 100, errInvalidData},
		"a handler rest": {200, places, middleware.RestHandler(errInvalidData, time.Second)},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(failsIfBad(test.err, 5*time.Second), chain{r.failureHandling(), r.concurrency(places)})
			r.sendOrders("good", test.completed)
			r.sendOrders("bad", 150)
			wantEqual(r, test.started, int(r.deliveries.Load())-test.completed)
		})
	}
}

func TestPermitIsTakenDuringAPauseAndKeptForLaterOnes(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "two places", func(r *failureRig) {
		r.start(failsIfBad(errNotYet, time.Minute), chain{r.failureHandling(), r.concurrency(2)})
		r.sendOrders("bad-first", 1)
		r.sendOrders("good", 10)
		r.sendOrders("bad-second", 1)
		r.sendOrders("early", 1)
		wantEqual(r, 13, r.deliveries.Load())
		time.Sleep(90 * time.Second)
		r.sendOrders("late", 1)
		wantEqual(r, 14, r.deliveries.Load())
	})
}

func TestOnlyMessagesThatTakeEffectEarnPermits(t *testing.T) {
	t.Parallel()
	filter := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if hasIDPrefix(msg, "filtered") {
				return nil, nil
			}
			return next(msg)
		}
	}
	for completed, started := range map[int]int32{9: 1, 10: 2} {
		virtualFailures(t, fmt.Sprint(completed), func(r *failureRig) {
			r.open(r.db, deduplicator.MaxTransactions(1)) // That leaves one of the eight places.
			r.start(effect, chain{
				r.failureHandling(), r.concurrency(8), filter, r.deduplication(), r.staleRejection(),
				before(failsIfBad(errNotYet, time.Minute)),
			})
			for range 2 {
				r.sendOrders("filtered", 15)
				r.sendOrders("good", completed)
			}
			r.shard.Send(
				orderEvent{id: "stale", order: "good0", version: "1"}.message(),
				orderEvent{id: "unreadable", order: "good0", version: ""}.message(),
			)
			r.shard.AwaitAcks(r)
			r.deliveries.Store(0)
			r.sendOrders("bad", 10)
			wantEqual(r, started, r.deliveries.Load())
			r.wantEffectCount(completed)
			r.wantDeadLetters("unreadable")
			wantEqual(r, 0, r.countWarnings("Concurrency"))
		})
	}
}

func TestEarlierMiddlewareThatAdmitsOneMessageDoesNotStopConcurrency(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "semaphore", func(r *failureRig) {
		slot := make(chan struct{}, 1)
		oneAtATime := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				slot <- struct{}{}
				defer func() { <-slot }()
				return next(msg)
			}
		}
		r.start(failsIfBad(errInvalidData, time.Second), chain{oneAtATime, r.failureHandling(), r.concurrency(2)})
		r.sendOrders("bad", 1)
		r.sendOrders("good", 5)
		if r.deliveries.Load() < 2 {
			r.Error("no message waits at the semaphore while the bad one is retried")
		}
		time.Sleep(30 * time.Second)
		wantEqual(r, 6+5, r.calls.Load())
		r.wantEffectCount(0)
		r.wantDeadLetters("bad0")
	})
}

func TestConcurrencyDoesNotReachTheSubscriptionOfAForwardingHandler(t *testing.T) {
	t.Parallel()
	for name, warnings := range map[string]int{"GoChannel": 0, "decorated GoChannel": 1} {
		virtualFailures(t, name, func(r *failureRig) {
			bus := gochannel.NewGoChannel(gochannel.Config{PreserveContext: true, BlockPublishUntilSubscriberAck: true}, nil)
			var subscriber message.Subscriber = bus
			if warnings > 0 {
				subscriber = struct{ message.Subscriber }{bus}
			}
			r.router.AddConsumerHandler("second", "orders", subscriber, sleepsASecond).AddMiddleware(r.failureHandling(), r.concurrency(8))
			r.start(func(msg *message.Message) error { return bus.Publish("orders", msg) })
			r.sendOrders("good", 5)
			time.Sleep(time.Millisecond)
			wantEqual(r, 2, r.deliveries.Load())
			r.shard.AwaitAcks(r)
			wantEqual(r, warnings, len(r.log.Errors()))
		})
	}
}

func TestConcurrencyWarnsOnceOfWhatLimitsIt(t *testing.T) {
	t.Parallel()
	decode := before(func(msg *message.Message) error { msg.Metadata["order_id"] = msg.Metadata["event_id"]; return nil })
	loseContext := before(func(msg *message.Message) error { msg.SetContext(context.Background()); return nil })
	for warning, test := range map[string]struct {
		earlier           func(r *failureRig) chain
		obstacle, keyForm string
		takes             time.Duration
	}{
		"needs middleware.NewFailureHandling": {earlier: func(*failureRig) chain { return nil }, keyForm: "%s", takes: 4 * time.Second},
		"derive its context": {
			earlier: func(r *failureRig) chain { return chain{loseContext, r.failureHandling()} }, keyForm: "%s", takes: 4 * time.Second,
		},
		"no effect: a small prefetch": {obstacle: "a small prefetch", keyForm: "%s", takes: 4 * time.Second},
		"runs alone in its shard":     {keyForm: "%.0s", takes: 4 * time.Second},
		"can reorder":                 {keyForm: "other-%s", takes: time.Second},
		"":                            {keyForm: "%s", takes: time.Second},
	} {
		virtualFailures(t, "warning: "+warning, func(r *failureRig) {
			broker, earlier := aheadtest.NewSingleShard(), chain{r.failureHandling()}
			if broker.Limits.Obstacle = test.obstacle; test.earlier != nil {
				earlier = test.earlier(r)
			}
			r.router.AddMiddleware(append(earlier, decode, r.concurrency(8))...)
			r.router.AddConsumerHandler("stock", "orders", broker, sleepsASecond)
			r.run(r.router)
			began := time.Now()
			for _, id := range []string{"a", "b", "c", "d"} {
				broker.Send(event(id, ordering.PartitionKeyMetadata, fmt.Sprintf(test.keyForm, id)))
			}
			broker.AwaitAcks(r)
			wantEqual(r, test.takes, time.Since(began))
			wantEqual(r, min(1, len(warning)), r.countWarnings(warning))
			wantEqual(r, r.countWarnings(warning), len(r.log.Errors()))
		})
	}
}

func TestConcurrencyRunsAnEntityOfTwoShardsOneEventAtATime(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "a producer without keys", func(r *failureRig) {
		broker, began := aheadtest.New(2), time.Now()
		r.router.AddConsumerHandler("stock", "orders", broker, sleepsASecond).AddMiddleware(r.failureHandling(), r.concurrency(8))
		r.run(r.router)
		broker.Add(0, eventsOfOrders("a", 3)...)
		broker.Add(1, eventsOfOrders("a", 3)...)
		broker.AwaitAcks(r)
		wantEqual(r, 2*time.Second, time.Since(began))
	})
}

// waitsFor is a handler that takes some time, unless its context ends first.
func waitsFor(d time.Duration) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		async.Pause(msg.Context(), d)
		return msg.Context().Err()
	}
}

func TestDeadlineBeforeFailureHandlingPoisonsNothingForLackOfPlaces(t *testing.T) {
	t.Parallel()
	deadline := watermillmw.Timeout(10 * time.Second)
	virtualFailures(t, "redeliveries in an outage", func(r *failureRig) {
		began := time.Now()
		outage := before(func(*message.Message) error {
			if time.Since(began) < 5*time.Minute {
				return deduplicator.ErrUnavailable
			}
			return nil
		})
		r.start(waitsFor(1500*time.Millisecond), chain{deadline, r.failureHandling(), r.concurrency(4), outage})
		r.sendOrders("good", 100)
		r.shard.AwaitAcks(r)
		r.wantEffectCount(0)
		r.wantNoDeadLetters()
		wantEqual(r, true, r.calls.Load() <= 100+4) // Only those that had a place when the outage ended can be cut short.
	})
	for name, failures := range map[string]int{"return from a pause": 1, "an earlier attempt has queued": 2} {
		virtualFailures(t, name, func(r *failureRig) {
			var attempts atomic.Int64
			failAtFirst := before(ifBad(func(*message.Message) error {
				if int(attempts.Add(1)) <= failures {
					return errInvalidData
				}
				return nil
			}))
			r.start(waitsFor(5*time.Second), chain{deadline, r.failureHandling(), r.concurrency(1), failAtFirst})
			r.shard.Send(append(eventsOfOrders("bad", 1), eventsOfOrders("good", 1)...)...)
			r.shard.AwaitAcks(r)
			r.wantEffectCount(0)
			r.wantNoDeadLetters()
		})
	}
}

func TestBadEventsUnderADeadlineBeforeFailureHandlingArePoisonedInTheirFirstDelivery(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "more than there are slots", func(r *failureRig) {
		retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: 300 * time.Millisecond})
		r.start(failsWith(errNotYet), chain{watermillmw.Timeout(3 * time.Second), r.failureHandling(retry), r.concurrency(4)})
		r.sendOrders("bad", 60)
		time.Sleep(30 * time.Second)
		wantEqual(r, 60, len(r.poisoned.ids()))
		wantEqual(r, 60, r.deliveries.Load())
	})
}

// Each of these calls is too short to count as hanging, but with their permits they could fill all places.
func TestRetriesWithPermitsDoNotStarveFirstAttempts(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "calls of 900 ms", func(r *failureRig) {
		var healthy atomic.Int32
		r.start(func(msg *message.Message) error {
			if time.Sleep(900 * time.Millisecond); hasIDPrefix(msg, "bad") {
				return errShipping
			}
			healthy.Add(1)
			return nil
		}, chain{r.failureHandling(), r.concurrency(4)})
		r.sendOrders("bad", 40)
		r.sendOrders("good", 600)
		time.Sleep((40 + 600) * 900 * time.Millisecond) // as on a single place
		wantEqual(r, 600, healthy.Load())
		noError(r, r.shard.Close())
	})
}

func TestMessagesThatFailBeforeTheLimitIsKnownKeepNoPlace(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "three of four shards", func(r *failureRig) {
		broker, attempts := aheadtest.New(4), &attemptLog{}
		r.startOn(broker, failsWith(nil), r.failureHandling(), before(ifBad(failsWith(errShipping))), r.concurrency(1), attempts.record)
		for shard := range 3 {
			broker.Add(shard, eventsOfOrders(fmt.Sprint("bad", shard), 1)...)
		}
		time.Sleep(time.Minute)
		broker.Add(3, eventsOfOrders("good", 3)...)
		time.Sleep(time.Millisecond)
		wantEqual(r, "good0 good1 good2", attempts.String())
	})
}

func TestOutageOfThirtySecondsPoisonsAboutOneMessagePerSlotAndRound(t *testing.T) {
	t.Parallel()
	for healthyBefore, most := range map[int]int{0: 48, 400: 64} {
		virtualFailures(t, fmt.Sprint(healthyBefore, " successes before"), func(r *failureRig) {
			var isFixed atomic.Bool
			r.start(ifBad(func(*message.Message) error {
				if isFixed.Load() {
					return nil
				}
				return errNotYet
			}), chain{r.failureHandling(), r.concurrency(16)})
			r.sendOrders("good", healthyBefore)
			r.sendOrders("bad", 1000)
			time.Sleep(29 * time.Second)
			isFixed.Store(true)
			r.shard.AwaitAcks(r)
			if n := len(r.poisoned.ids()); n < 16 || n > most {
				r.Errorf("%d dead letters, want 16 to %d", n, most)
			}
		})
	}
}

func TestSecondPartitioningWarnsThatConcurrencyIgnoresItsEntity(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "by version", func(r *failureRig) {
		second := must(middleware.NewPartitioning(ordering.FromMetadata("version"), middleware.Logger(r.log)))(r)
		r.start(failsWith(nil), chain{r.failureHandling(), r.concurrency(4), second})
		r.sendOrders("good", 3)
		wantEqual(r, 1, r.countWarnings("can reorder"))
	})
}

var errMissingParent = &pgconn.PgError{Code: "23503", Message: "violates foreign key constraint"}

func TestMissingParentGetsARoundOfRetriesThatDoNotCount(t *testing.T) {
	t.Parallel()
	missing := errMissingParent
	concurrent := func(r *failureRig) chain { return chain{r.failureHandling(), r.concurrency(4)} }
	for name, test := range map[string]struct {
		setUp              func(r *failureRig) chain
		err                error
		uncounted, counted int
	}{
		"Concurrency":    {concurrent, missing, 5, 6},
		"rewritten":      {func(r *failureRig) chain { return append(concurrent(r), rewriteError) }, missing, 5, 6},
		"inner deadline": {func(r *failureRig) chain { return append(concurrent(r), watermillmw.Timeout(time.Hour)) }, missing, 5, 6},
		"outer deadline": {func(r *failureRig) chain { return append(chain{watermillmw.Timeout(time.Hour)}, concurrent(r)...) }, missing, 0, 6},
		"no Concurrency": {func(r *failureRig) chain { return chain{r.failureHandling(), r.partitioning()} }, missing, 0, 6},
		"one attempt":    {func(r *failureRig) chain { return chain{r.failureHandling(singleAttempt), r.concurrency(4)} }, missing, 0, 1},
		"Permanent":      {concurrent, middleware.Permanent(missing), 0, 1},
		"RetryAfter":     {concurrent, middleware.RetryAfter(missing, time.Second), 0, 6},
		"RestHandler":    {concurrent, middleware.RestHandler(missing, time.Second), 0, 6},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(failsWith(test.err), test.setUp(r), chain{r.deduplication()})
			r.sendAndSleep("1", time.Minute)
			r.wantEffectCount(0)
			r.wantDeadLetters("1")
			wantEqual(r, test.uncounted+test.counted, int(r.calls.Load()))
			wantEqual(r, min(test.uncounted, 1), len(r.logLines("Parent row is missing, and the message is retried")))
			wantEqual(r, test.counted, len(r.logLines("Message failed")))
			for i, line := range r.logLines("Message failed") {
				wantFields(r, line, map[string]string{"attempt": fmt.Sprint(i + 1)})
			}
		})
	}
}

func TestRetrySlotsGoOutInTheOrderOfTheFirstFailure(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "missing parents", func(r *failureRig) {
		r.start(failsWith(errMissingParent), chain{r.failureHandling(), r.concurrency(1)})
		for i := 10; i < 30; i++ {
			r.shard.Send(orderEvent{id: fmt.Sprint(i), order: fmt.Sprint(i), version: "1"}.message())
			time.Sleep(time.Millisecond)
		}
		r.shard.AwaitAcks(r)
		// The first ones can get the slot while the others are still in their uncounted round.
		if later := r.poisoned.ids()[3:]; !slices.IsSorted(later) {
			r.Errorf("slots go out in another order: %v", later)
		}
	})
}
