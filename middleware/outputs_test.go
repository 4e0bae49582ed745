package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// topic is a publisher that remembers what it took, and refuses what it is told to.
type topic struct {
	mu     sync.Mutex
	taken  []*message.Message
	refuse func(msg *message.Message) error
}

func (p *topic) Publish(_ string, messages ...*message.Message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, msg := range messages {
		if p.refuse != nil {
			if err := p.refuse(msg); err != nil {
				return err
			}
		}
		p.taken = append(p.taken, msg)
	}
	return nil
}

func (p *topic) Close() error { return nil }

func (p *topic) accept() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = nil
}

// messages are those that it took.
func (p *topic) messages() []*message.Message {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.taken)
}

func (p *topic) ids() (ids []string) {
	for _, msg := range p.messages() {
		ids = append(ids, msg.Metadata.Get("event_id"))
	}
	return ids
}

func (p *topic) await(t *testing.T, n int) []string {
	t.Helper()
	for deadline := time.Now().Add(patience); len(p.ids()) < n; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%d messages were published, want %d: %v", len(p.ids()), n, p.ids())
		}
	}
	return p.ids()
}

// confirm returns one message for each, about the same order.
func confirm(msg *message.Message) ([]*message.Message, error) {
	out := event("confirmed "+msg.Metadata.Get("event_id"), "order_id", msg.Metadata.Get("order_id"))
	return []*message.Message{out}, effect(msg)
}

// A decorator, such as Watermill's for metrics, hid that the publisher knows the order of a message,
// and the second one overtook the first.
func TestDecoratedPublisherKeepsOrder(t *testing.T) {
	t.Parallel()
	r, refused := sqliteRig(t), false
	out := &topic{refuse: func(msg *message.Message) error {
		if msg.Metadata.Get("event_id") == "confirmed 1" && !refused {
			refused = true
			return errors.New("refused")
		}
		return nil
	}}
	r.router.AddPublisherDecorators(message.MessageTransformPublisherDecorator(func(*message.Message) {}))
	r.router.AddPlugin(deduplicate(r.store, byID))
	r.router.AddHandler("stock", "orders", r.broker, "sold", ordering.NewPublisher(out, ordering.FromMetadata("order_id")), confirm)
	r.run(r.router)
	r.publish("orders", event("1", "order_id", "7"), event("2", "order_id", "7"))
	if ids := out.await(t, 2); ids[0] != "confirmed 1" {
		t.Errorf("published are %v", ids)
	}
}

// A handler that returned more than some thousand messages failed each time: no database takes so
// many parameters in a statement.
func TestManyOutputs(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		out := &topic{}
		r.answer(out, func(msg *message.Message) ([]*message.Message, error) {
			invitations := make([]*message.Message, 10_000)
			for i := range invitations {
				invitations[i] = event(fmt.Sprint(i))
			}
			return invitations, effect(msg)
		})
		r.publish("orders", event("1"))
		ids := out.ids() // on a slow machine the outbox has sent some again
		slices.Sort(ids)
		if n := len(slices.Compact(ids)); n != 10_000 {
			t.Errorf("%d outputs, want 10,000", n)
		}
	})
}

// V10, V12: a message that its broker refuses was tried for ever by its input, whose shard
// stood still. Now the input is done, other entities go on, the refused output says why it is
// still there, and later outputs of its entity wait for it.
func TestRefusedOutputBlocksOnlyItsEntity(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		out := &topic{refuse: func(msg *message.Message) error {
			if msg.Metadata.Get("event_id") == "confirmed 7a" {
				return errors.New("message is too large")
			}
			return nil
		}}
		r.answer(out, confirm, middleware.KeepOrder(ordering.FromMetadata("order_id")))
		r.publish("orders", event("7a", "order_id", "7"), event("7b", "order_id", "7"), event("8a", "order_id", "8"), event("8b", "order_id", "8"))
		if got := out.await(t, 2); !slices.Equal(got, []string{"confirmed 8a", "confirmed 8b"}) {
			t.Errorf("published %v", got)
		}
		r.await(4, "SELECT COUNT(*) FROM effects")
		r.await(1, "SELECT COUNT(*) FROM output_messages WHERE error = 'message is too large'")
		out.accept()
		if got := out.await(t, 4)[2:]; !slices.Equal(got, []string{"confirmed 7a", "confirmed 7b"}) {
			t.Errorf("published %v", got)
		}
		r.await(0, "SELECT COUNT(*) FROM output_messages")
	})
}

// V01: an output that was made with msg.Copy() kept the input's entity, time and producer
// number, and was ignored as stale, too old or seen by those who read it.
func TestV01_CopyOfTheMessageInheritsNothing(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		out := &topic{}
		r.answer(out, func(msg *message.Message) ([]*message.Message, error) {
			own := msg.Copy()
			own.Metadata.Set(ordering.PartitionKeyMetadata, "payment for "+msg.Metadata.Get(ordering.PartitionKeyMetadata))
			return []*message.Message{msg.Copy(), msg, own}, nil
		})
		old := "2001-02-03T04:05:06Z"
		r.publish("orders", event("1", ordering.PartitionKeyMetadata, "order 7", ordering.PublishedAtMetadata, old,
			"ordering_producer", "{}", "amqpshard_redelivered", "true", "trace", "x"))
		out.await(t, 3)
		if got := out.messages()[2].Metadata[ordering.PartitionKeyMetadata]; got != "payment for order 7" {
			t.Errorf("a key that the handler has set is %q", got)
		}
		for _, msg := range out.messages()[:2] {
			if msg.Metadata[ordering.PublishedAtMetadata] == old || msg.Metadata.Get("trace") != "x" {
				t.Errorf("output has %v", msg.Metadata)
			}
			for _, field := range []string{ordering.PartitionKeyMetadata, "ordering_producer", "amqpshard_redelivered", "ordering_handled"} {
				if value, ok := msg.Metadata[field]; ok {
					t.Errorf("output has inherited %s = %q", field, value)
				}
			}
		}
	})
}

// An event of the same entity that a handler made of a copy lost the key that the handler had set,
// and a publisher that needs one refused it for ever.
func TestCopyKeepsTheKeyThatItsPublisherNeeds(t *testing.T) {
	t.Parallel()
	for _, decorated := range []bool{false, true} { // by hand, as with Watermill's metrics
		r := sqliteRig(t)
		out := &topic{}
		publisher := ordering.NewPublisher(out, nil)
		if decorated {
			publisher = must(message.MessageTransformPublisherDecorator(func(*message.Message) {})(publisher))(t)
		}
		r.router.AddPlugin(deduplicate(r.store, byID))
		r.router.AddHandler("confirm", "orders", r.broker, "confirmed", publisher, func(msg *message.Message) ([]*message.Message, error) {
			confirmed := msg.Copy()
			confirmed.Metadata.Set(ordering.PartitionKeyMetadata, "order 7")
			return []*message.Message{confirmed}, nil
		})
		r.run(r.router)
		r.publish("orders", event("1", ordering.PartitionKeyMetadata, "order 7"))
		if got := out.ids(); !slices.Equal(got, []string{"1"}) {
			t.Errorf("decorated: %v, published %v", decorated, got)
		}
	}
}

// A handler that ignored an error and returned a message learned only that "current transaction is aborted".
func TestIgnoredErrorOfAStatement(t *testing.T) {
	t.Parallel()
	r := newRig(t, testdb.Create(t, testdb.PGX))
	r.answer(&topic{}, func(msg *message.Message) ([]*message.Message, error) {
		_, _ = middleware.Tx(msg.Context()).Exec("UPDATE no_such_table SET n = 1")
		return []*message.Message{event("2")}, nil
	})
	r.publish("orders", event("1"))
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%did the handler ignore the error of a statement%'")
}

// The publisher finds the order of a message in its metadata, which a parcel does not have. It refused the parcel after
// its effect was committed, each time.
func TestOutputWithoutTheKeyOfItsPublisher(t *testing.T) {
	t.Parallel()
	for _, order := range []string{"order 7", ""} { // of the sale
		r := sqliteRig(t)
		out := &topic{}
		r.answer(ordering.NewPublisher(out, ordering.FromMetadata("order_id")), func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{event("parcel")}, effect(msg)
		})
		r.publish("orders", event("1", ordering.PartitionKeyMetadata, order))
		switch sent := out.messages(); {
		case order == "":
			if r.held() != "permanent" || len(sent) > 0 {
				t.Errorf("held for %q, published %d", r.held(), len(sent))
			}
			r.want(0, "SELECT COUNT(*) FROM effects")
		case len(sent) != 1 || sent[0].Metadata[ordering.PartitionKeyMetadata] != order:
			t.Errorf("published %v", sent)
		}
	}
}

// A handler gave its messages the metadata of the one that it handled. All of them got the key of the first one, and
// left in its order.
func TestOutputsThatShareTheirMetadata(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	out := &topic{}
	byPayload := func(msg *message.Message) (string, error) { return string(msg.Payload), nil }
	r.router.AddPlugin(deduplicate(r.store, byID))
	r.router.AddHandler("split", "orders", r.broker, "parcels", ordering.NewPublisher(out, byPayload), func(msg *message.Message) ([]*message.Message, error) {
		var parcels []*message.Message
		for _, id := range []string{"a", "b"} {
			parcel := message.NewMessage(watermill.NewUUID(), []byte(id))
			parcel.Metadata = msg.Metadata
			parcels = append(parcels, parcel)
		}
		return parcels, nil
	})
	r.run(r.router)
	r.publish("orders", event("1", ordering.PartitionKeyMetadata, "order 7"))
	out.await(t, 2)
	for _, msg := range out.messages() {
		if key := msg.Metadata[ordering.PartitionKeyMetadata]; key != string(msg.Payload) {
			t.Errorf("parcel %s has the key %q", msg.Payload, key)
		}
	}
}

// The function that finds the entity of an event panicked at what its handler returned, which was then held.
func TestOutputWithoutTheEntityOfItsEvent(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	out := &topic{}
	entity := func(msg *message.Message) (string, error) { return strings.Split(string(msg.Payload), `"`)[3], nil }
	r.answer(out, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{message.NewMessage(watermill.NewUUID(), []byte("Thank you"))}, effect(msg)
	}, middleware.KeepOrder(entity))
	r.publish("orders", event("1"))
	if n := len(out.messages()); n != 1 || r.held() != "" {
		t.Errorf("%d mails, want 1; held for %q", n, r.held())
	}
}

// V01, by another way: a copy of the message that a handler stored in an outbox, or published, went to the shard of the
// order that it came from, and not to its own.
func TestCopyInTheOutboxHasItsOwnKey(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	out := &topic{}
	publisher := ordering.NewPublisher(out, ordering.FromMetadata("payment_id"))
	outbox := deduplicator.NewOutbox(r.store, publisher)
	r.router.AddPlugin(outbox.Plugin, deduplicate(r.store, byID))
	r.router.AddConsumerHandler("pay", "orders", r.broker, func(msg *message.Message) error {
		stored, published := msg.Copy(), msg.Copy()
		return errors.Join(outbox.Publish(msg.Context(), middleware.Tx(msg.Context()), "payments", stored), publisher.Publish("payments", published))
	})
	r.run(r.router)
	r.publish("orders", event("1", ordering.PartitionKeyMetadata, "order 7", "payment_id", "p"), event("2", ordering.PartitionKeyMetadata, "order 7"))
	out.await(t, 4)
	for _, msg := range out.messages() {
		want := map[string]string{"1": "p", "2": "order 7"}[msg.Metadata["event_id"]]
		if key := msg.Metadata[ordering.PartitionKeyMetadata]; key != want {
			t.Errorf("payment %s has the key %q, want %q", msg.Metadata["event_id"], key, want)
		}
	}
}

// V14: an output that left late got a new time, and was taken for a new message after the
// next consumer had forgotten its key.
func TestV14_LateOutputKeepsItsTime(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var first string
		out := &topic{}
		out.refuse = func(msg *message.Message) error {
			if first == "" {
				first = msg.Metadata.Get(ordering.PublishedAtMetadata)
				return errors.New("broker is away")
			}
			return nil
		}
		r.answer(out, confirm)
		r.publish("orders", event("1"))
		out.await(t, 1)
		if got := out.messages()[0].Metadata.Get(ordering.PublishedAtMetadata); got == "" || got != first {
			t.Errorf("the time is %q, was %q at the first try", got, first)
		}
	})
}

// V15: 100 messages that came twice in a row published up to 168 outputs, since the second
// one found what the first had stored.
func TestDuplicatesPublishNothing(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		out := &topic{refuse: func(*message.Message) error { // the outbox must not send what is being sent here
			r.want(0, "SELECT COUNT(*) FROM output_messages WHERE due_at <= "+core.StoreOf(r.store).Database().Dialect.FromNow(0))
			return nil
		}}
		r.answer(out, confirm)
		for range 100 {
			id := watermill.NewShortUUID()
			r.publish("orders", event(id), event(id))
		}
		out.await(t, 100)
		r.await(0, "SELECT COUNT(*) FROM output_messages")
		ids := out.ids()
		slices.Sort(ids)
		if n := len(ids); n != 100 || len(slices.Compact(ids)) != 100 {
			t.Errorf("%d outputs, want one for each of 100 messages", n)
		}
	})
}

// The answer to a commit was lost. The process knew that the message was done, but left its
// output to the outbox, for which it was due only 5 s later.
func TestOutputLeavesAtOnceAfterALostAnswer(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		var lose, lost, released atomic.Bool
		release := "SET due_at = " + core.StoreOf(r.store).Database().Dialect.FromNow(0)
		db := testdb.Hook(t, r.db, func(_ context.Context, e sqlhook.Event) error {
			if strings.Contains(e.Query, "output_messages") && strings.Contains(e.Query, release) {
				released.Store(true)
			}
			if e.Step == sqlhook.CommitDone && lose.CompareAndSwap(true, false) {
				lost.Store(true)
				return sqlhook.ErrCut
			}
			return nil
		})
		r.store = teststore.Open(t, db)
		out := &topic{}
		r.answer(out, func(msg *message.Message) ([]*message.Message, error) {
			lose.Store(true)
			return confirm(msg)
		})
		r.publish("orders", event("1"))
		if got := out.await(t, 1); !slices.Equal(got, []string{"confirmed 1"}) {
			t.Errorf("published %v", got)
		}
		if !lost.Load() || !released.Load() {
			t.Errorf("answer lost: %v; released before its reservation ran out: %v", lost.Load(), released.Load())
		}
	})
}

// V40: a Store that was embedded in a struct lost six guards, which were found by type
// assertion. Now there is one type with all of them, and the plugin takes nothing else.
func TestV40_EmbeddedStoreLosesNothing(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		mine := struct{ *deduplicator.Store }{r.store}
		r.router.AddPlugin(deduplicate(mine.Store, byID))
		r.router.AddConsumerHandler("stock", "orders", r.broker, effect)
		r.run(r.router)
		r.publish("orders", event("1"), event("1"))
		r.want(1, "SELECT COUNT(*) FROM effects")
	})
}

// A commit failed, and before its process could ask, a copy of the message had its effect
// elsewhere. The process took that for its own, and published what it had rolled back.
func TestRolledBackOutputStays(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		out := &topic{}
		elsewhere := newRouter(t)
		elsewhere.AddPlugin(deduplicate(r.store, byID))
		elsewhere.AddHandler("confirm", "copies", r.broker, "confirmed", out, confirm)
		r.run(elsewhere)

		var next atomic.Value
		next.Store(sqlhook.Step(""))
		db := testdb.Hook(t, r.db, func(_ context.Context, e sqlhook.Event) error {
			switch {
			case e.Step == sqlhook.Commit && next.CompareAndSwap(e.Step, sqlhook.Begin):
				return sqlhook.ErrCut
			case e.Step == sqlhook.Begin && next.CompareAndSwap(e.Step, sqlhook.Step("")):
				return r.broker.Publish("copies", event("1"))
			}
			return nil
		})
		r.router.AddPlugin(deduplicate(teststore.Open(t, db), byID))
		r.router.AddHandler("confirm", "orders", r.broker, "confirmed", out, confirm)
		r.run(r.router)
		next.Store(sqlhook.Commit)
		r.publish("orders", event("1"))
		r.await(0, "SELECT COUNT(*) FROM output_messages")
		sent := map[string]bool{} // by UUID: on a slow machine the outbox can send one again
		for _, msg := range out.messages() {
			sent[msg.UUID] = true
		}
		if len(sent) != 1 || next.Load() != sqlhook.Step("") {
			t.Errorf("%d outputs, want 1", len(sent))
		}
	})
}

// answersAtClose is a publisher whose first call for each message hangs until the publisher is closed, and then
// succeeds. It refuses further calls, which come from the relay.
type answersAtClose struct {
	topic
	seen   sync.Map
	closed chan struct{}
}

func (p *answersAtClose) Publish(name string, messages ...*message.Message) error {
	if _, isRepeated := p.seen.LoadOrStore(messages[0].UUID, true); isRepeated {
		return errors.New("the broker is busy")
	}
	<-p.closed
	return p.topic.Publish(name, messages...)
}

func (p *answersAtClose) Close() error {
	close(p.closed)
	return nil
}

// A program exits when its router has closed. If a published output is still stored then, it is published again.
func TestOutputsThatArePublishedWhileTheRouterClosesAreDeleted(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		const events = 16
		r := newRigOn(t, db)
		broker, out := aheadtest.New(1), &answersAtClose{closed: make(chan struct{})}
		broker.Timeout = time.Second
		r.router.AddPlugin(deduplicate(r.store, byID))
		r.router.AddHandler("stock", "orders", broker, "shipments", out, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{event(msg.Metadata["event_id"])}, effect(msg)
		})
		stop := r.run(r.router)
		for i := range events {
			broker.Add(0, event(fmt.Sprint(i)))
			broker.AwaitAcks(t)
		}
		r.want(events, "SELECT COUNT(*) FROM output_messages")

		stop()
		if ids := out.ids(); len(ids) != events {
			r.Errorf("%v were published, want %d events", ids, events)
		}
		r.want(0, "SELECT COUNT(*) FROM output_messages")
	})
}
