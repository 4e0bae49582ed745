package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These tests are about set-ups and faults that must make a message wait, and about the nearest ones that must not.

// inBothFailureModes runs a test under the plugin, and under failure handling with the deduplication. Both set a message
// aside after one failed attempt. Protection has the handler's middlewares, of which the last begins the transaction.
func inBothFailureModes(t *testing.T, name string, test func(r *failureRig, protection chain)) {
	t.Helper()
	virtualFailures(t, name+", plugin", func(r *failureRig) {
		r.addPlugin(singleAttempt)
		test(r, chain{passOn, passOn})
	})
	virtualFailures(t, name+", plain", func(r *failureRig) {
		test(r, chain{r.failureHandling(singleAttempt), r.deduplication()})
	})
}

func (r *failureRig) wantNothingSetAside() {
	r.Helper()
	wantEqual(r, 0, r.failedMessages())
}

func TestConflictInAMiddlewaresOwnTransactionUsesNoAttempt(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		err      error
		setAside int
	}{
		"deadlock":      {err: &pgconn.PgError{Code: "40P01"}},
		"serialization": {err: &pgconn.PgError{Code: "40001"}},
		"lock timeout":  {err: &pgconn.PgError{Code: "55P03"}},
		"raised":        {err: &pgconn.PgError{Code: "40001", Routine: "exec_stmt_raise"}, setAside: 1},
		"permanent":     {err: middleware.Permanent(&pgconn.PgError{Code: "40P01"}), setAside: 1},
	} {
		inBothFailureModes(t, name, func(r *failureRig, protection chain) {
			var tries atomic.Int32
			conflicts := before(func(*message.Message) error {
				if tries.Add(1) <= 3 {
					return fmt.Errorf("count the quota: %w", test.err)
				}
				return nil
			})
			r.start(effect, chain{protection[0], conflicts, protection[1]})
			r.sendAndSleep("1", 20*time.Second)
			wantEqual(r, test.setAside, r.failedMessages())
			r.want(1-test.setAside, "SELECT COUNT(*) FROM effects")
		})
	}
}

// It is not parallel, because IsPoison excuses the nacks of the whole process when it meets a conflict.
func TestConflictInAMiddlewareIsNoPoisonForWatermillsQueue(t *testing.T) {
	wantEqual(t, false, middleware.IsPoison(&pgconn.PgError{Code: "40P01"}))
	wantEqual(t, true, middleware.IsPoison(&pgconn.PgError{Code: "40001", Routine: "exec_stmt_raise"}))
}

func TestPluginNeedsAChoiceOfOrder(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.refused("or AnyOrder if", middleware.Deduplicate(r.store, byID, middleware.Concurrency(2)))
	for _, choice := range []middleware.PluginOption{
		middleware.AnyOrder(), middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, orderVersion),
		middleware.Sequence(byOrder, orderVersion), middleware.SequenceFromFirstSeen(byOrder, orderVersion),
	} {
		noError(t, middleware.Deduplicate(r.store, byID, choice)(newRouter(t)))
	}
}

func TestDeadLetterSaysWhetherALateRequeueMatters(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		build      func(r *failureRig) chain
		needsOrder bool
	}{
		"partitioned":                          {func(r *failureRig) chain { return plainSetUps["no version"](r.plainRig) }, true},
		"stale rejection":                      {func(r *failureRig) chain { return plainSetUps["all three"](r.plainRig) }, false},
		"not partitioned":                      {func(r *failureRig) chain { return chain{r.deduplication()} }, true},
		"no middlewares":                       {func(*failureRig) chain { return nil }, true},
		"stale rejection without partitioning": {func(r *failureRig) chain { return chain{r.deduplication(), r.staleRejection()} }, false},
		"failure before partitioning":          {func(r *failureRig) chain { return chain{before(alwaysFails), r.partitioning()} }, true},
		"RejectStale": {func(r *failureRig) chain {
			return chain{r.partitioning(), r.deduplication(middleware.RejectStale(byOrder, orderVersion))}
		}, false},
		"AnyOrder": {func(r *failureRig) chain { return chain{r.partitioning(middleware.AnyOrder()), r.deduplication()} }, false},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.start(alwaysFails, chain{r.failureHandling(singleAttempt)}, test.build(r))
			r.sendAndSleep("1", time.Second)
			r.wantDeadLetters("1")
			wantEqual(r, test.needsOrder, strings.Contains(r.poisoned.messages()[0].Metadata[envelope.PoisonedSubscriber], "order"))
		})
	}
}

func TestFailureHandlingWithAnyOrderMarksNoDeadLetter(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "plain", func(r *failureRig) {
		r.start(alwaysFails, chain{r.failureHandling(singleAttempt, middleware.AnyOrder()), r.partitioning(), r.deduplication()})
		r.sendAndSleep("1", time.Second)
		r.wantDeadLetters("1")
		wantEqual(r, false, envelope.OriginOf(r.poisoned.messages()[0].Metadata).NeedsOrder)
	})
}

func TestWatermillsDeduplicatorLosesNoFailedMessage(t *testing.T) {
	t.Parallel()
	for name, build := range map[string]func(*failureRig, message.HandlerMiddleware) chain{
		"directly after failure handling": func(r *failureRig, theirs message.HandlerMiddleware) chain {
			return chain{r.failureHandling(), theirs, r.deduplication()}
		},
		"behind a Timeout": func(r *failureRig, theirs message.HandlerMiddleware) chain {
			return chain{r.failureHandling(), watermillmw.Timeout(time.Second), theirs, r.deduplication()}
		},
		"before partitioning": func(r *failureRig, theirs message.HandlerMiddleware) chain {
			return chain{r.failureHandling(), passOn, theirs, r.partitioning()}
		},
		"without failure handling": func(r *failureRig, theirs message.HandlerMiddleware) chain {
			return chain{theirs, r.deduplication()}
		},
	} {
		virtualFailures(t, name, func(r *failureRig) {
			r.consume(alwaysFails, build(r, (&watermillmw.Deduplicator{Repository: &seenKeys{}}).Middleware)...)
			wantToWait(r, r.source.messages, orderEventWith())
			r.wantNothingSetAside()
			wantText(r, fmt.Sprint(r.log.Errors()), "Watermill's Deduplicator drops the retry")
		})
	}
}

// send delivers a message without waiting for its ack.
func send(t testing.TB, to chan *message.Message, msg *message.Message) {
	t.Helper()
	select {
	case to <- msg:
	case <-time.After(wait.Limit()):
		wait.TimedOut(t, "the router to take "+wait.Describe(msg))
	}
}

// wantToWait delivers a message, and checks that it is neither acked nor nacked for a minute of virtual time.
func wantToWait(t testing.TB, to chan *message.Message, msg *message.Message) {
	t.Helper()
	ctx, end := context.WithCancel(msg.Context())
	defer end()
	msg.SetContext(ctx)
	send(t, to, msg)
	select {
	case <-msg.Acked():
		t.Error("the message was acked")
	case <-msg.Nacked():
		t.Error("the message was nacked")
	case <-time.After(time.Minute):
	}
}

func TestProtectedHandlerOfThePoisonTopicWaitsUnlessItIsNamed(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		ofFailureHandling, option middleware.Option
		calls                     int32
	}{
		"unnamed":                           {nil, nil, 0},
		"unnamed, without failure handling": {middleware.ExceptHandlers("alerts"), nil, 0},
		"excepted":                          {nil, middleware.ExceptHandlers("alerts"), 2},
		"named":                             {nil, middleware.Handlers("alerts"), 1},
	} {
		sendTwice := func(r *failureRig) {
			broker := aheadtest.NewSingleShard()
			r.router.AddConsumerHandler("alerts", "poison", broker, func(*message.Message) error { r.calls.Add(1); return nil })
			r.run(r.router)
			broker.Send(deadLetterOf("orders"), deadLetterOf("orders"))
			time.Sleep(time.Minute)
			wantEqual(r, test.calls, r.calls.Load())
			wantEqual(r, test.calls == 0, r.countWarnings("reads the poison topic") > 0)
			r.wantNothingSetAside()
		}
		virtualFailures(t, name+", plain", func(r *failureRig) {
			r.router.AddMiddleware(r.failureHandling(test.ofFailureHandling), r.partitioning(test.option), r.deduplication(test.option))
			sendTwice(r)
		})
		virtualFailures(t, name+", plugin", func(r *failureRig) {
			r.router.AddMiddleware(r.failureHandling(test.ofFailureHandling))
			r.addPlugin(test.option)
			sendTwice(r)
		})
	}
}

func TestOutputsForAnotherBrokerAreRefused(t *testing.T) {
	t.Parallel()
	for outboxes, isRefused := range map[string]bool{"kafkashard.Publisher": true, "amqpshard.WatermillPublisher": false} {
		virtualPlain(t, outboxes, func(r *plainRig) {
			outbox := deduplicator.NewOutbox(r.store, namedTopic{&topic{}, outboxes})
			r.router.AddMiddleware(r.deduplication(middleware.Outbox(outbox)))
			r.router.AddHandler("stock", "orders", r.source, "out", namedTopic{&topic{}, "amqp.Publisher"}, confirm)
			r.run(r.router)
			err := r.deliver(event("1"))
			wantEqual(r, isRefused, errors.Is(err, deduplicator.ErrInvalidOption))
			wantEqual(r, isRefused, r.count("SELECT COUNT(*) FROM output_messages") == 0)
		})
	}
}

func TestSecondTransactionWithoutTheMiddlewaresOfInTransactionIsRefused(t *testing.T) {
	t.Parallel()
	r := newPlainRig(t)
	renames := before(func(msg *message.Message) error { msg.UUID += "-part"; return nil })
	r.consume(effect, r.deduplication(middleware.InTransaction(passOn)), renames, r.staleRejection())
	err := r.deliver(orderEvent{id: "1", order: "a", version: "1"}.message())
	wantErrorIs(t, err, deduplicator.ErrInvalidOption)
	wantErrorText(t, err, "keep the UUID")
	r.want(0, "SELECT COUNT(*) FROM effects")
}

func TestMessagesWaitOnceAMiddlewareHasNotWaitedForTheHandler(t *testing.T) {
	t.Parallel()
	virtualFailures(t, "plugin", func(r *failureRig) {
		r.addPlugin()
		r.start(effect, chain{func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				time.AfterFunc(time.Second, func() { _, _ = next(msg) })
				return nil, nil
			}
		}})
		r.sendAndSleep("1", 2*time.Second)
		r.sendAndSleep("2", 30*time.Second)
		r.want(1, "SELECT COUNT(*) FROM effects")
		wantText(r, fmt.Sprint(r.logLines("Message waits")), "let it wait for the handler")
	})
}

func TestOutputsThatAMiddlewareDropsAreNotPublished(t *testing.T) {
	t.Parallel()
	for kept, want := range map[int][]string{0: nil, 1: {"public"}} {
		virtualPlain(t, fmt.Sprint(kept, " kept"), func(r *plainRig) {
			r.router.AddPlugin(deduplicate(r.store, byID))
			r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					outputs, err := next(msg)
					return outputs[:kept], err
				}
			})
			r.router.AddHandler("stock", "orders", r.source, "out", &r.out, func(*message.Message) ([]*message.Message, error) {
				return []*message.Message{event("public"), event("secret"), delayed(event("later"), delay.For(time.Hour))}, nil
			})
			r.run(r.router)
			wantEqual(r, true, wait.Deliver(r, r.source.messages, event("1")))
			r.await(0, "SELECT (SELECT COUNT(*) FROM output_messages) + (SELECT COUNT(*) FROM scheduled_messages)")
			wantEqual(r, want, r.out.ids())
		})
	}
}

func TestFilterOfOutputsHoldsAfterAFailureThatHasLostNone(t *testing.T) {
	t.Parallel()
	filter := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs, err := next(msg)
			return outputs[:min(1, len(outputs))], err
		}
	}
	failsOnce := func() message.HandlerMiddleware {
		var hasFailed atomic.Bool
		return func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if !hasFailed.Swap(true) {
					return nil, errNotYet
				}
				return next(msg)
			}
		}
	}
	requeued := event("1")
	requeued.Metadata.Set(watermillmw.ReasonForPoisonedKey, "the stock was unknown")
	requeued.Metadata.Set(watermillmw.PoisonedHandlerKey, "stock")
	requeued.Metadata.Set(watermillmw.PoisonedTopicKey, "orders")
	for name, test := range map[string]struct {
		middlewares []message.HandlerMiddleware
		msg         *message.Message
	}{
		"a retried middleware":   {[]message.HandlerMiddleware{filter, watermillmw.Retry{MaxRetries: 1}.Middleware, failsOnce()}, event("1")},
		"a requeued dead letter": {[]message.HandlerMiddleware{filter}, requeued},
	} {
		virtualPlain(t, name, func(r *plainRig) {
			r.router.AddPlugin(deduplicate(r.store, byID))
			r.router.AddMiddleware(test.middlewares...)
			r.router.AddHandler("stock", "orders", r.source, "out", &r.out, func(*message.Message) ([]*message.Message, error) {
				return []*message.Message{event("public"), event("secret")}, nil
			})
			r.run(r.router)
			wantEqual(r, true, wait.Deliver(r, r.source.messages, test.msg))
			r.await(0, "SELECT COUNT(*) FROM output_messages")
			wantEqual(r, []string{"public"}, r.out.ids())
		})
	}
}

func TestOutputsSurviveAMiddlewaresPanicThatAnotherOneSwallows(t *testing.T) {
	t.Parallel()
	r, out := sqliteRig(t), &topic{}
	r.router.AddMiddleware(hidesFailures, func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, err := next(msg)
			panic(fmt.Sprint("the audit log is down: ", err))
		}
	})
	r.answer(out, confirm)
	r.publish("orders", event("1"))
	out.await(t, 1)
}

func TestOutputsSurviveAMiddlewareThatHasNotChosenToDropThem(t *testing.T) {
	t.Parallel()
	after := func(change func([]*message.Message) ([]*message.Message, error)) message.HandlerMiddleware {
		return func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				outputs, _ := next(msg)
				return change(outputs)
			}
		}
	}
	fails := after(func([]*message.Message) ([]*message.Message, error) { return nil, errNotYet })
	failsHalfway := after(func(all []*message.Message) ([]*message.Message, error) { return all[:1], errNotYet })
	var hasFailed atomic.Bool
	failsOnce := after(func([]*message.Message) ([]*message.Message, error) {
		if hasFailed.Swap(true) {
			return nil, nil
		}
		return nil, errNotYet
	})
	isSlow := after(func(all []*message.Message) ([]*message.Message, error) {
		time.Sleep(2 * time.Second)
		return all, nil
	})
	// givesUp acks a message after its deadline, and takes a while for that, as a move to a retry topic would.
	givesUp := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx, cancel := context.WithTimeout(msg.Context(), time.Second)
			defer cancel()
			msg.SetContext(ctx)
			go func() { _, _ = next(msg) }()
			<-ctx.Done()
			time.Sleep(500 * time.Millisecond)
			return nil, nil
		}
	}
	poison := must(watermillmw.PoisonQueue(&topic{}, "poison"))(t)
	combined := func(next message.HandlerFunc) message.HandlerFunc { return poison(fails(next)) }

	for name, test := range map[string]struct {
		middlewares []message.HandlerMiddleware
		afterCommit time.Duration
	}{
		"a failure with some outputs":     {middlewares: []message.HandlerMiddleware{poison, failsHalfway}},
		"a PoisonQueue in one middleware": {middlewares: []message.HandlerMiddleware{combined}},
		"a retry that returns nothing":    {middlewares: []message.HandlerMiddleware{watermillmw.Retry{MaxRetries: 1}.Middleware, failsOnce}},
		"a slow middleware":               {middlewares: []message.HandlerMiddleware{givesUp, isSlow}},
		"a late reply":                    {[]message.HandlerMiddleware{givesUp}, 1200 * time.Millisecond},
	} {
		virtualPlain(t, name, func(r *plainRig) {
			r.router.AddPlugin(deduplicate(r.store, byID))
			r.router.AddMiddleware(test.middlewares...)
			handler := func(msg *message.Message) ([]*message.Message, error) {
				middleware.AfterCommit(msg.Context(), func() { time.Sleep(test.afterCommit) })
				return []*message.Message{event("first"), event("second")}, nil
			}
			r.router.AddHandler("stock", "orders", r.source, "out", &r.out, handler)
			r.run(r.router)
			wantEqual(r, true, wait.Deliver(r, r.source.messages, event("1")))
			time.Sleep(3 * time.Second)
			r.await(0, "SELECT COUNT(*) FROM output_messages")
			wantEqual(r, []string{"first", "second"}, r.out.ids())
		})
	}
}

func TestHandlersThatShareAConsumerGroupBothWait(t *testing.T) {
	t.Parallel()
	type source struct {
		subscriber, topic, group, address string
		system                            envelope.System
	}
	first := source{"broker.Subscriber", "orders", "stock", "east", envelope.Kafka}
	for name, second := range map[string]source{
		"shared":          first,
		"another group":   {"broker.Subscriber", "orders", "mail", "east", envelope.Kafka},
		"another topic":   {"broker.Subscriber", "returns", "stock", "east", envelope.Kafka},
		"another broker":  {"broker.Subscriber", "orders", "stock", "east", envelope.RabbitMQ},
		"another cluster": {"broker.Subscriber", "orders", "stock", "west", envelope.Kafka},
		"passed on":       {"gochannel.GoChannel", "orders", "stock", "east", envelope.Kafka},
	} {
		inBothFailureModes(t, name, func(r *failureRig, protection chain) {
			sources, queues := []source{first, second}, []amqpQueue{newAMQPQueue(), newAMQPQueue()}
			r.router.AddMiddleware(protection...)
			for i, from := range sources { // Numbered names and different messages must not pass for workers.
				r.router.AddConsumerHandler(fmt.Sprint("handler-", i), from.topic, namedQueue{queues[i], from.subscriber}, effect)
			}
			r.run(r.router)
			for n := range 12 {
				from, queue, msg := sources[n%2], queues[n%2], event(fmt.Sprint(n))
				ctx := envelope.WithAddress(context.Background(), from.address)
				msg.SetContext(from.system.Context(envelope.Origin{Group: from.group}.Context(ctx)))
				if second != first || n == 0 {
					queue.deliverAndWantAck(r.plainRig, msg)
				} else if n <= 2 {
					wantToWait(r, queue.messages, msg)
				}
			}
			isReported := r.countWarnings(`also reads this topic in the consumer group "stock"`) > 0
			wantEqual(r, second == first || name == "another cluster", isReported)
			wantEqual(r, 0, r.countWarnings("as its workers"))
			r.wantNothingSetAside()
			for _, queue := range queues {
				noError(r, queue.Close())
			}
		})
	}
}
