package middleware_test

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A second thing happens while a message recovers from a failure.

// Another instance parks the message after this one has read it.
func TestHeldMessageThatHasChangedIsLeftAlone(t *testing.T) {
	t.Parallel()
	for name, result := range map[string]error{"reaches the handler": nil, "fails in a middleware": errNotYet} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			on(t, func(r *rig) {
				r.router.AddMiddleware(before(func(msg *message.Message) error {
					if middleware.Attempt(msg.Context()) == 1 {
						return nil
					}
					r.exec("UPDATE held_messages SET attempts = attempts + 1, reason = 'effect_unknown', due_at = NULL")
					return result
				}))
				var fixed atomic.Bool
				r.handle(failsUntil(&fixed, "1", effect), manualOnly, middleware.Concurrency(1))
				r.publish("orders", event("1"))
				fixed.Store(true)
				r.retryAll()
				r.await(0, "SELECT COUNT(*) FROM held_messages WHERE attempts = 0")
				r.publish("orders", event("2")) // It needs the only worker, so the retry is over.
				r.onlyEffects(1)
				r.want(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'effect_unknown' AND due_at IS NULL")
			})
		})
	}
}

func TestManualRetryPassesMessagesThatWaitForTheBreaker(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		const backlog = 600 // More than are kept in memory.
		r.captureErrors()
		r.handle(returning(middleware.RetryAfter(sqlhook.ErrCut, time.Hour)),
			middleware.CircuitBreaker(middleware.BreakerPolicy{Threshold: backlog}))
		for i := range backlog {
			r.publish("orders", event(strconv.Itoa(i)))
		}
		r.retryAll()
		time.Sleep(20 * time.Second)
		for _, key := range []string{"300", "598", "599"} {
			r.exec("UPDATE held_messages SET due_at = " + heldstore.ManualDueAt(core.StoreOf(r.store).Database().Dialect) +
				" WHERE message_key = '" + key + "'")
			time.Sleep(2 * time.Second)
			r.want(1, "SELECT COUNT(*) FROM held_messages WHERE attempts > 0 AND message_key = '"+key+"'")
		}
	})
}

func TestWaitingMessageLeavesAMiddlewareThatAdmitsOne(t *testing.T) {
	t.Parallel()
	for name, option := range map[string]middleware.PluginOption{"held": nil, "Concurrency": middleware.Concurrency(2)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const events = 40 // More than there are workers.
			r, slot := sqliteRig(t), make(chan struct{}, 1)
			var inside atomic.Int32
			r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					slot <- struct{}{}
					defer func() { <-slot }()
					return next(msg)
				}
			})
			r.handle(func(msg *message.Message) error {
				if option == nil && middleware.Attempt(msg.Context()) == 1 {
					return middleware.Permanent(errNotYet)
				}
				if inside.Add(1) <= 5 {
					return deduplicator.ErrUnavailable
				}
				return effect(msg)
			}, option)
			for i := range events {
				go func() { _ = r.broker.Publish("orders", event(strconv.Itoa(i))) }()
			}
			if option == nil {
				r.await(events, "SELECT COUNT(*) FROM held_messages")
				r.retryAll()
			}
			r.await(events, "SELECT COUNT(*) FROM effects")
		})
	}
}

// encoded is an event whose key and entity only decodeID reveals.
func encoded(id string) *message.Message {
	msg := message.NewMessage(id, []byte(id))
	msg.Metadata.Set(ordering.PartitionKeyMetadata, id[:1])
	return msg
}

func decodeID(works *atomic.Bool) message.HandlerMiddleware {
	return before(func(msg *message.Message) error {
		if !works.Load() {
			return errNotYet
		}
		msg.Metadata.Set("event_id", string(msg.Payload))
		return decodeEntity(msg)
	})
}

func TestUndecodedMessageKeepsItsPlaceWhenItIsRedelivered(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var decodes atomic.Bool
		r.router.AddMiddleware(decodeID(&decodes))
		r.handle(r.logged(), middleware.KeepOrder(byOrder), manualOnly)
		r.publish("orders", encoded("a1"))
		decodes.Store(true)
		r.publish("orders", encoded("a2"), encoded("a1"), encoded("a2"))
		r.retryAll()
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.publish("orders", encoded("a1"))
		r.wantOrder("a1 a2")
	})
}

// Until the middleware has run, the key function returns the same key for different messages.
func TestUndecodedMessagesAreNotTakenForDuplicates(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	var decodes atomic.Bool
	r.router.AddMiddleware(decodeID(&decodes))
	key := func(msg *message.Message) (string, error) { return "order/" + msg.Metadata.Get("event_id"), nil }
	r.router.AddPlugin(deduplicate(r.store, key, middleware.Fingerprint(nil), manualOnly))
	r.router.AddConsumerHandler("stock", "orders", r.broker, effect)
	r.run(r.router)
	r.publish("orders", encoded("a1"), encoded("b1"), encoded("a1"))
	decodes.Store(true)
	r.retryAll()
	r.await(0, "SELECT COUNT(*) FROM held_messages")
	r.onlyEffects(2)
}

func TestResendDoesNotRepeatAnUnknownEffect(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		var decodes atomic.Bool
		r.router.AddMiddleware(before(failsUntil(&decodes, "1", decodeEntity)))
		r.handle(func(msg *message.Message) error {
			noError(r, effect(msg))
			return middleware.Tx(msg.Context()).Commit()
		}, manualOnly)
		r.publish("orders", event("1"))
		decodes.Store(true)
		r.retryAll()
		const parked = "SELECT COUNT(*) FROM held_messages WHERE reason = 'effect_unknown' AND attempts = 1"
		r.await(1, parked)
		r.publish("orders", event("1", "traceparent", "another"))
		r.want(1, parked)
		r.onlyEffects(1)
	})
}

// Comparing two requestErrors panics if they contain a fieldsError.
type (
	fieldsError  []string
	requestError struct{ error }
)

func (e fieldsError) Error() string { return strings.Join(e, ", ") }

func TestMiddlewareCanMarkAnErrorThatIsNotComparable(t *testing.T) {
	t.Parallel()
	for _, failure := range []error{fieldsError{"amount"}, requestError{fieldsError{"amount"}}} {
		r := sqliteRig(t)
		r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				_, err := next(msg)
				return nil, middleware.Permanent(err)
			}
		})
		r.handle(returning(failure), middleware.ReportErrors())
		r.publish("orders", event("1"))
		if got := r.held(); got != "permanent" {
			t.Errorf("%T is held for %q", failure, got)
		}
	}
}

func TestOutputsOfAGroupPassMiddlewaresAfterALostCommitReply(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var calls atomic.Int32 // Since the last commit.
		var cut atomic.Bool
		r.store = must(deduplicator.Open(r.Context(), testdb.Hook(r.T, r.db, func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.CommitDone && calls.Swap(0) > 1 && !cut.Swap(true) {
				return sqlhook.ErrCut
			}
			return nil
		})))(r)
		r.router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				outputs, err := next(msg)
				for _, output := range outputs {
					output.Metadata.Set("event_id", "sealed")
				}
				return outputs, err
			}
		})
		const events = 8
		broker, out := aheadtest.NewSingleShard(), &topic{}
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(50)))
		counted := before(func(*message.Message) error { calls.Add(1); return nil })
		r.router.AddHandler("confirm", "orders", broker, "confirmed", out, counted(confirm))
		for i := range events {
			broker.Send(event(strconv.Itoa(i)))
		}
		r.run(r.router)
		broker.AwaitAcks(r)
		if got := out.await(r.T, events); !cut.Load() || !slices.Equal(got, slices.Repeat([]string{"sealed"}, events)) {
			r.Errorf("published %q; a reply was lost: %v", got, cut.Load())
		}
	})
}

func TestCorrectedResendTakesEffectBeforeNewerVersions(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		r.handle(r.logged(), middleware.RejectStale(byOrder, byVersion))
		corrected := event("a1", "order_id", "a", "version", "1")
		r.publish("orders", event("a1", "order_id", "a"), corrected, corrected.Copy())
		r.publish("orders", event("a2", "order_id", "a", "version", "2"))
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.wantOrder("a1 a2")
	})
}
