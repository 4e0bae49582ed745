package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// keyed is an event whose entity is the first letter of its id.
func keyed(id, partitionKey string) *message.Message {
	return event(id, ordering.PartitionKeyMetadata, partitionKey)
}

// Event a2 is queued behind b1 by its partition key. Event a3 has a free partition key, and must still wait for a2,
// whose entity only a middleware reveals. Event b1 returns only when c1 has overtaken it.
func TestConcurrencyKeepsEntitiesInOrderAcrossPartitionKeys(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		r, broker := newRig(t, database), aheadtest.NewSingleShard()
		write, overtaken := r.logged(), make(chan struct{})
		r.router.AddMiddleware(before(decodeEntity))
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Concurrency(3), middleware.KeepOrder(byOrder)))
		r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			switch msg.Metadata.Get("event_id") {
			case "b1":
				<-overtaken
			case "c1":
				middleware.AfterCommit(msg.Context(), func() { close(overtaken) })
			}
			return write(msg)
		})
		broker.Send(keyed("b1", "x"), keyed("a2", "x"), keyed("a3", "y"), keyed("c1", "z"), event("d1"), keyed("e1", "w"))
		r.run(r.router)
		r.await(6, "SELECT COUNT(*) FROM log_of_effects")
		r.wantOrder("c1 b1 a2 a3 d1 e1")
	})
}

func TestConcurrencyGetsPastAMiddlewareThatAdmitsOneMessage(t *testing.T) {
	t.Parallel()
	for name, groups := range map[string]middleware.PluginOption{"alone": nil, "with Groups": middleware.Groups(50)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				slot := make(chan struct{}, 1)
				var hasQueued atomic.Bool
				r.router.AddMiddleware(before(decodeEntity), func(next message.HandlerFunc) message.HandlerFunc {
					return func(msg *message.Message) ([]*message.Message, error) {
						hasQueued.CompareAndSwap(false, len(slot) > 0)
						slot <- struct{}{}
						defer func() { <-slot }()
						defer time.Sleep(time.Millisecond) // The next message arrives meanwhile.
						return next(msg)
					}
				})
				broker := aheadtest.NewSingleShard()
				for _, id := range strings.Fields("a1 a2 a3 a4 a5 a6") {
					broker.Send(keyed(id, id))
				}
				r.workOff(broker, r.logged(), middleware.Concurrency(3), middleware.KeepOrder(byOrder), groups)
				r.wantOrder("a1 a2 a3 a4 a5 a6")
				if !hasQueued.Load() {
					r.Error("no message has waited at the middleware")
				}
			})
		})
	}
}

func TestConcurrencyWarnsOfPoolAndSubscriber(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	logged := r.captureErrors()
	r.handle(effect, middleware.Concurrency(32))
	r.publish("orders", event("1"))
	if log := logged(); !strings.Contains(log, "SetMaxOpenConns") || !strings.Contains(log, "one message at a time") {
		t.Errorf("the log has %s", log)
	}
}

// batchLog has the batches that a handler was given, as strings of event ids.
type batchLog []string

func (l *batchLog) handler(fail func(msg *message.Message) error) message.NoPublishHandlerFunc {
	return middleware.Batch(func(_ context.Context, msgs []*message.Message) (err error) {
		ids := ""
		for _, msg := range msgs {
			ids += msg.Metadata.Get("event_id")
			err = errors.Join(err, effect(msg), fail(msg))
		}
		*l = append(*l, ids)
		return err
	})
}

func TestBatchFindsTheBadMessage(t *testing.T) {
	t.Parallel()
	for named, want := range map[bool]string{false: "[abcdefgh abcd efgh ef e f gh]", true: "[abcdefgh abcde f gh]"} {
		virtual(t, func(r *rig) {
			var batches batchLog
			r.group(aheadtest.NewSingleShard(), 8, batches.handler(func(msg *message.Message) (err error) {
				if msg.Metadata.Get("event_id") == "f" {
					err = middleware.Permanent(errNotYet)
				}
				if named {
					return middleware.FailMessage(msg, err)
				}
				return err
			}))
			r.onlyEffects(7)
			if got := fmt.Sprint(batches); got != want || r.held() != "permanent" {
				r.Errorf("batches are %s, want %s; held for %q", got, want, r.held())
			}
		})
	}
}

func TestBatchGetsOnlyNewMessages(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var batches batchLog
		broker := aheadtest.NewSingleShard()
		r.group(broker, 2, batches.handler(returning(nil)), middleware.Sequence(byOrder, byVersion))
		next := func(id, entity, number string) *message.Message {
			return event(id, "order_id", entity, "version", number)
		}
		broker.Send(next("c", "a", "2"), next("a", "a", "1"), next("s", "b", "1"), next("c", "a", "2"), next("d", "a", "3"))
		broker.AwaitAcks(r)
		if got := fmt.Sprint(batches); got != "[ab cd]" {
			r.Errorf("batches are %s", got)
		}
	})
}

func TestBatchBesideOtherCodeKeepsTheOrder(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		write := r.logged()
		first, second := new(batchLog).handler(write), new(batchLog).handler(write)
		handlers := map[string]message.NoPublishHandlerFunc{"a": first, "b": write, "c": first, "d": second, "e": first}
		calls := 0
		r.group(aheadtest.NewSingleShard(), 5, func(msg *message.Message) error {
			calls++
			return handlers[msg.Metadata.Get("event_id")](msg)
		})
		if calls == len(handlers) {
			r.Error("no batch was rolled back, so no other code has run ahead of one")
		}
		r.wantOrder("a b c d e")
	})
}

func TestBatchMayFillInTheOutputsThatItsWrapperHasReturned(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		outputs, largestBatch := map[string]*message.Message{}, 0
		batch := middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
			largestBatch = max(largestBatch, len(msgs))
			for _, msg := range msgs {
				id := msg.Metadata.Get("event_id")
				output := outputs[id]
				output.UUID, output.Payload, output.Metadata["invoice"] = "uuid-"+id, []byte("payload-"+id), "invoice-"+id
				delete(output.Metadata, "draft")
			}
			return nil
		})
		broker := aheadtest.NewSingleShard()
		published := must(r.broker.Subscribe(r.Context(), "invoices"))(r)
		router := message.NewDefaultRouter(nil)
		router.AddPlugin(deduplicate(r.store, deduplicator.FromMetadata("event_id"), middleware.Groups(8)))
		router.AddHandler("stock", "orders", broker, "invoices", r.broker, func(msg *message.Message) ([]*message.Message, error) {
			output := message.NewMessage("", nil)
			output.Metadata["draft"], outputs[msg.Metadata.Get("event_id")] = "yes", output
			return []*message.Message{output}, batch(msg)
		})
		broker.Send(event("a"), event("b"), event("c"))
		routers.Run(r.T, router)

		var got []string
		for range 3 {
			msg := wait.Receive(r, "an output", published)
			msg.Ack()
			got = append(got, msg.UUID+" "+string(msg.Payload)+" "+msg.Metadata["invoice"]+msg.Metadata["draft"])
		}
		require.ElementsMatch(r, []string{"uuid-a payload-a invoice-a", "uuid-b payload-b invoice-b", "uuid-c payload-c invoice-c"}, got)
		require.Greater(r, largestBatch, 1, "no batch has formed")
	})
}

func TestBatchFillsInOutputsThatShareTheirMetadata(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		common, outputs, largestBatch := message.Metadata{"type": "invoice"}, map[string]*message.Message{}, 0
		ownMap := message.Metadata{}
		batch := middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
			largestBatch = max(largestBatch, len(msgs))
			for _, id := range []string{"a", "b", "c"} {
				outputs[id].Metadata["number"] = id
			}
			// These writes do not go through the outputs.
			common["day"], ownMap["day"] = "Monday", "Tuesday"
			return nil
		})
		broker, published := aheadtest.NewSingleShard(), &topic{}
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(8)))
		r.router.AddHandler("stock", "orders", broker, "invoices", published, func(msg *message.Message) ([]*message.Message, error) {
			id := msg.Metadata["event_id"]
			if outputs[id] = (&message.Message{UUID: id, Metadata: common}); id == "d" {
				outputs[id].Metadata = ownMap
			}
			return []*message.Message{outputs[id]}, batch(msg)
		})
		broker.Send(event("a"), event("b"), event("c"), event("d"))
		r.run(r.router)
		wait.Until(r, "four outputs", func() bool { return len(published.messages()) == 4 })

		require.Equal(r, 4, largestBatch)
		var got []string
		for _, msg := range published.messages() {
			got = append(got, strings.Join([]string{msg.UUID, msg.Metadata["type"], msg.Metadata["number"], msg.Metadata["day"]}, "/"))
		}
		require.ElementsMatch(r, []string{"a/invoice/a/Monday", "b/invoice/b/Monday", "c/invoice/c/Monday", "d///Tuesday"}, got)
	})
}
