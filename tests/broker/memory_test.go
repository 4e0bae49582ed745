package broker_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// Each subtest gives events to the library in one way, and overwrites them as soon as the library has returned. Ways
// that end in another publisher use Kafka's, whose client keeps sending a record after Publish has timed out.
func TestCallerMayReuseItsMessageOnceTheCallHasReturned(t *testing.T) {
	t.Parallel()
	run := func(name string, test func(t *testing.T)) {
		t.Run(name, func(t *testing.T) { t.Parallel(); test(t) })
	}
	onKafka := func(t *testing.T) *outlet { return newBrokerOutlet(t, server{url: kafkaURL(t)}, broker.Config{}) }

	onEachSubscriber(t, func(t *testing.T, s server) {
		o := newBrokerOutlet(t, s, broker.Config{})
		o.wantUnchangedEvents(o.sendThrough(o))
	})
	run("kafka transaction", func(t *testing.T) {
		transactional := broker.Config{Kafka: func(c *kafkashard.Config) { c.TransactionalID = watermill.NewUUID() }}
		o := newBrokerOutlet(t, server{url: kafkaURL(t)}, transactional)
		o.wantUnchangedEvents(o.sendThrough(o))
	})
	run("sqlshard", func(t *testing.T) {
		testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
			o := newSQLOutlet(t, database)
			o.wantUnchangedEvents(o.sendThrough(o))
		})
	})
	run("ordering.NewPublisher", func(t *testing.T) {
		o := onKafka(t)
		o.wantUnchangedEvents(o.sendThrough(ordering.NewPublisher(o, entityOf)))
	})
	run("producer", func(t *testing.T) {
		o := onKafka(t)
		store, _ := openPipelinedStore(t)
		numbering := testdb.Must(producer.New(t.Context(), store, "shop"))(t)
		o.wantUnchangedEvents(o.sendThrough(numbering.Publisher(o, nil)))
	})
	run("Outbox.Publish", func(t *testing.T) {
		o := onKafka(t)
		store, db := openPipelinedStore(t)
		outbox := runOutbox(t, store, o)
		o.wantUnchangedEvents(func(ids []string) error {
			tx := testdb.Must(db.BeginTx(t.Context(), nil))(t)
			err := giveAndOverwrite(ids, func(events []*message.Message) error {
				return outbox.Publish(t.Context(), tx, o.topic, events...)
			})
			return errors.Join(err, tx.Commit())
		})
	})
	run("Outbox.SharedPublisher", func(t *testing.T) {
		o := onKafka(t)
		store, _ := openPipelinedStore(t)
		o.wantUnchangedEvents(o.sendThrough(runOutbox(t, store, o).SharedPublisher()))
	})
	for name, mode := range map[string]outputMode{
		"middlewares":             {},
		"plugin":                  {isPlugin: true},
		"plugin with Concurrency": {isPlugin: true, options: []middleware.PluginOption{middleware.Concurrency(4)}},
		"ChainTransactions":       {isPlugin: true, options: []middleware.PluginOption{middleware.ChainTransactions()}},
		"Groups":                  {isPlugin: true, options: []middleware.PluginOption{middleware.Groups(8)}, sharesTransactions: true},
		"Batch": {
			isPlugin: true, options: []middleware.PluginOption{middleware.Groups(8)}, sharesTransactions: true, isBatch: true,
		},
	} {
		run("outputs under "+name, func(t *testing.T) {
			o := onKafka(t)
			handler := runReusingHandler(t, o, mode)
			o.wantUnchangedEvents(handler.deliver)
			if mode.sharesTransactions {
				require.True(t, handler.hasRunBeforeACommit.Load(), "no two messages have shared a transaction")
			}
		})
	}
}

// sendFunc gives the library an event for each id, and overwrites the events as soon as it may.
type sendFunc func(ids []string) error

// wantUnchangedEvents sends events before, during and after a silence of the broker. Each must arrive as it was given,
// or else its call must have failed, and the event must not arrive at all.
func (o *outlet) wantUnchangedEvents(send sendFunc) {
	ids := func(phase string) (ids []string) {
		for i := range 8 {
			ids = append(ids, fmt.Sprint(phase, i))
		}
		return ids
	}
	sendUntilAccepted := func(ids []string) {
		wait.Until(o.t, "the library to accept "+ids[0], func() bool { return send(ids) == nil })
	}
	sendUntilAccepted(ids("before"))
	o.awaitUnchanged(ids("before"))

	failures := o.failures.Load()
	o.network.Silence()
	err := send(ids("during"))
	wait.Until(o.t, "a publish to time out", func() bool { return o.failures.Load() > failures })
	o.network.Cut() // What the client has sent is lost, so it must encode its records again.
	o.network.Release()

	sendUntilAccepted(ids("after"))
	if err == nil {
		o.awaitUnchanged(slices.Concat(ids("during"), ids("after")))
	} else {
		o.awaitUnchanged(ids("after"))
	}
}

// awaitUnchanged checks each event that arrives, until those with the ids have arrived.
func (o *outlet) awaitUnchanged(ids []string) {
	for len(ids) > 0 {
		got := receiveAndAck(o.t, o.arrived)
		want, _ := newReusableEvent(got.UUID)
		require.Equal(o.t, string(want.Payload), string(got.Payload))
		require.Subset(o.t, got.Metadata, want.Metadata)
		ids = slices.DeleteFunc(ids, func(id string) bool { return id == got.UUID })
	}
}

// newReusableEvent returns an event whose payload and metadata follow from its UUID, and a function that overwrites all three.
func newReusableEvent(id string) (_ *message.Message, overwrite func()) {
	msg := event("order", id)
	msg.Payload, msg.Metadata["event_id"] = []byte("payload of "+id), id
	payload, metadata := msg.Payload, msg.Metadata
	return msg, sync.OnceFunc(func() {
		copy(payload, "overwritten")
		msg.UUID = "overwritten"
		// The library may have given the message another map.
		for _, fields := range []message.Metadata{metadata, msg.Metadata} {
			for field := range fields {
				fields[field] = "overwritten"
			}
		}
	})
}

func giveAndOverwrite(ids []string, give func([]*message.Message) error) error {
	events := make([]*message.Message, len(ids))
	for i, id := range ids {
		var overwrite func()
		events[i], overwrite = newReusableEvent(id)
		defer overwrite()
	}
	return give(events)
}

// outlet is a publisher that reaches its broker through a proxy, and the events that arrive on its only topic.
type outlet struct {
	stampingPublisher
	t        *testing.T
	topic    string
	network  *proxy.Proxy
	arrived  <-chan *message.Message
	failures atomic.Int32 // of Publish
}

type stampingPublisher interface {
	message.Publisher
	StampKey(topic string, msg *message.Message) error
}

const outletTimeout = 3 * time.Second

func newBrokerOutlet(t *testing.T, s server, config broker.Config) *outlet {
	topic, group := newTopic(t, s.url, topicOptions{shards: 1})
	_, subscriber := openClients(t, s, broker.Config{Group: group, Shards: 1})
	o := &outlet{t: t, topic: topic, arrived: testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)}

	s, o.network = throughProxy(t, s)
	config.Shards, config.PublishTimeout = 1, outletTimeout
	if s.watermill {
		// The timeout applies to each of sarama's requests.
		config.WatermillKafka = func(c *sarama.Config) { c.Producer.Retry.Max, c.Metadata.Retry.Max = 1, 0 }
	}
	o.stampingPublisher, _ = openClients(t, s, config)
	return o
}

func newSQLOutlet(t *testing.T, database *testdb.Database) *outlet {
	subscriber := brokers.Open(sqlshard.NewSubscriber(sqlshard.Config{DB: database.Open(t), Group: "stock", Shards: 1}, nil))(t)
	o := &outlet{t: t, topic: "orders", arrived: testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)}

	proxied := database.Through(t, func(upstream string) string {
		o.network = proxy.New(t, upstream)
		return o.network.Address
	})
	config := sqlshard.Config{DB: proxied.Open(t), Key: entityOf, Shards: 1, PublishTimeout: outletTimeout}
	o.stampingPublisher = brokers.Open(sqlshard.NewPublisher(config, nil))(t)
	return o
}

func (o *outlet) Publish(topic string, messages ...*message.Message) error {
	err := o.stampingPublisher.Publish(topic, messages...)
	if err != nil {
		o.failures.Add(1)
	}
	return err
}

func (o *outlet) sendThrough(publisher message.Publisher) sendFunc {
	return func(ids []string) error {
		return giveAndOverwrite(ids, func(events []*message.Message) error { return publisher.Publish(o.topic, events...) })
	}
}

// openPipelinedStore uses pgxstore, which can put off a statement until the next round trip.
func openPipelinedStore(t *testing.T) (*deduplicator.Store, *sql.DB) {
	config := testdb.Must(pgx.ParseConfig(testdb.Create(t, testdb.PGX).DSN))(t)
	db := brokers.Open(pgxstore.OpenDB(*config), nil)(t)
	return testdb.Must(deduplicator.Open(t.Context(), db))(t), db
}

func runOutbox(t *testing.T, store *deduplicator.Store, publisher message.Publisher) *deduplicator.Outbox {
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxLogger(watermill.NopLogger{}))
	t.Cleanup(async.Background(t.Context(), func(ctx context.Context) { _ = outbox.Run(ctx) }))
	return outbox
}

// outputMode is a way to run a handler that returns outputs.
type outputMode struct {
	isPlugin, isBatch  bool
	options            []middleware.PluginOption
	sharesTransactions bool
}

// reusingHandler returns an output for each event. It overwrites that output at its next call, or after the commit,
// whichever comes first. All events have one entity, so its calls never overlap.
type reusingHandler struct {
	t     *testing.T
	input *aheadtest.Broker

	overwritePrevious   func()
	isCommitPending     atomic.Bool
	hasRunBeforeACommit atomic.Bool
}

func runReusingHandler(t *testing.T, o *outlet, mode outputMode) *reusingHandler {
	h := &reusingHandler{t: t, input: aheadtest.NewSingleShard(), overwritePrevious: func() {}}
	store, _ := openPipelinedStore(t)
	router, key := message.NewDefaultRouter(nil), deduplicator.FromUUID()
	if mode.isPlugin {
		router.AddPlugin(middleware.Deduplicate(store, key, append(slices.Clip(mode.options), middleware.AnyOrder())...))
	} else {
		outbox, quiet := middleware.Outbox(runOutbox(t, store, o)), middleware.Logger(watermill.NopLogger{})
		router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, key, outbox, quiet))(t))
	}
	work := func(*message.Message) error { return nil }
	if mode.isBatch {
		work = middleware.Batch(func(context.Context, []*message.Message) error { return nil })
	}
	router.AddHandler("stock", "orders", h.input, o.topic, o, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{h.nextOutput(msg)}, work(msg)
	})
	routers.Run(t, router)
	return h
}

func (h *reusingHandler) nextOutput(msg *message.Message) *message.Message {
	h.overwritePrevious()
	if h.isCommitPending.Swap(true) {
		h.hasRunBeforeACommit.Store(true)
	}
	output, overwrite := newReusableEvent(msg.UUID)
	h.overwritePrevious = overwrite
	middleware.AfterCommit(msg.Context(), func() {
		overwrite()
		h.isCommitPending.Store(false)
	})
	return output
}

func (h *reusingHandler) deliver(ids []string) error {
	events := make([]*message.Message, len(ids))
	for i, id := range ids {
		events[i] = event("order", id)
		events[i].Metadata.Set(ordering.PartitionKeyMetadata, "order")
	}
	h.input.Send(events...)
	h.input.AwaitAcks(h.t)
	return nil
}
