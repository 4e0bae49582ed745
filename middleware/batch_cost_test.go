package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// backlogOf returns a broker with events whose ids are their numbers.
func backlogOf(events int) *aheadtest.Broker {
	broker := aheadtest.NewSingleShard()
	for i := range events {
		broker.Send(keyedEvent{id: fmt.Sprint(i), order: fmt.Sprint(i), partitionKey: fmt.Sprint(i)}.message())
	}
	return broker
}

func TestFailuresInABatchCostLinearWork(t *testing.T) {
	t.Parallel()
	const events = 100
	gaps := func() *aheadtest.Broker { // Every fourth event is of an entity whose first is missing.
		broker := aheadtest.NewSingleShard()
		for i := range events {
			order, version := fmt.Sprint(i), 1
			if i%4 == 0 {
				order, version = "gap", i/4+2
			}
			broker.Send(event(fmt.Sprint(i), "order_id", order, "version", fmt.Sprint(version)))
		}
		return broker
	}
	permanent := func() *aheadtest.Broker { return backlogOf(events) }
	for name, c := range map[string]struct {
		broker  func() *aheadtest.Broker
		option  middleware.PluginOption
		failure error
		delay   time.Duration // A slow middleware may be a semaphore, so no message waits inside it for long.
		held    int
	}{
		"permanent errors":         {broker: permanent, failure: middleware.Permanent(errNotYet), held: events},
		"behind a slow middleware": {broker: permanent, failure: middleware.Permanent(errNotYet), held: events, delay: 60 * time.Millisecond},
		"gaps":                     {broker: gaps, option: middleware.Sequence(byOrder, byVersion), held: events / 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var passes, handled atomic.Int32
				var hadBatch atomic.Bool
				r.router.AddMiddleware(before(func(*message.Message) error {
					passes.Add(1)
					time.Sleep(c.delay)
					return nil
				}))
				r.workOff(c.broker(), middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
					hadBatch.CompareAndSwap(false, len(msgs) > 1)
					handled.Add(int32(len(msgs))) //nolint:gosec // It is small.
					time.Sleep(c.delay)
					return middleware.FailMessage(msgs[0], c.failure)
				}), middleware.Groups(500), c.option, retriesLate)
				r.want(c.held, "SELECT COUNT(*) FROM held_messages")
				if !hadBatch.Load() {
					r.Error("no call had several messages")
				}
				if passes.Load() > 4*events || handled.Load() > 5*events {
					r.Errorf("%d events took %d passes, and the handler got %d messages", events, passes.Load(), handled.Load())
				}
			})
		})
	}
}

func TestErrorThatOnlySeveralMessagesCauseIsReported(t *testing.T) {
	t.Parallel()
	errTwice := errors.New("cannot affect row a second time")
	var calls atomic.Int32
	for name, c := range map[string]struct {
		fail  func(msgs []*message.Message) bool
		warns bool
	}{
		"several messages": {func(msgs []*message.Message) bool { return len(msgs) > 2 }, true},
		"a passing outage": {func([]*message.Message) bool { return calls.Add(1) <= 4 }, false},
		"bad messages": {func(msgs []*message.Message) bool {
			return strings.Contains(ids(msgs), "3 ")
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				logged := r.captureErrors()
				r.workOff(backlogOf(80), middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
					if middleware.Tx(ctx); c.fail(msgs) {
						return middleware.Permanent(errTwice)
					}
					return nil
				}), middleware.Groups(500))
				_, warning, warned := strings.Cut(logged(), "share a transaction")
				if warned != c.warns || warned && !strings.Contains(warning, errTwice.Error()) {
					r.Errorf("the log has %s", logged())
				}
			})
		})
	}
}

// ids returns the events' ids, each followed by a space.
func ids(msgs []*message.Message) string {
	var all strings.Builder
	for _, msg := range msgs {
		all.WriteString(msg.Metadata["event_id"] + " ")
	}
	return all.String()
}

func TestIgnoredEventsLeaveABatchWhole(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var batches batchLog
		batch := batches.handler(returning(nil))
		r.group(aheadtest.NewSingleShard(), 7, func(msg *message.Message) error {
			if strings.Contains("bdeg", msg.Metadata["event_id"]) {
				return nil
			}
			return batch(msg)
		})
		r.want(7, "SELECT COUNT(*) FROM processed_messages")
		if got := fmt.Sprint(batches); got != "[acf]" {
			r.Errorf("batches are %s", got)
		}
	})
}

func TestCodeBesideABatchCostsOneRollback(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		write, transactions := r.logged(), map[*sql.Tx]bool{}
		batch := new(batchLog).handler(write)
		r.group(aheadtest.NewSingleShard(), 8, func(msg *message.Message) error {
			transactions[middleware.Tx(msg.Context())] = true
			if strings.Contains("bdg", msg.Metadata["event_id"]) {
				return write(msg)
			}
			return batch(msg)
		})
		r.wantOrder("a b c d e f g h")
		if len(transactions) != 2 {
			r.Errorf("%d transactions, want 2", len(transactions))
		}
	})
}

func TestMessageForTwoBatchHandlersCostsOneRollback(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		write, transactions := r.logged(), map[*sql.Tx]bool{}
		var secondsBatches batchLog
		first, second := new(batchLog).handler(write), secondsBatches.handler(returning(nil))
		r.group(aheadtest.NewSingleShard(), 5, func(msg *message.Message) error {
			if transactions[middleware.Tx(msg.Context())] = true; len(transactions) > 10 {
				return write(msg) // This ends a loop of reruns, in which virtual time would not advance.
			}
			if strings.Contains("bc", msg.Metadata["event_id"]) {
				return errors.Join(first(msg), second(msg))
			}
			return first(msg)
		})
		r.wantOrder("a b c d e")
		wantEqual(r, "[b c]", fmt.Sprint(secondsBatches))
		wantEqual(r, 2, len(transactions))
	})
}
