package scaling_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/examples/resharding"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const (
	orderEntities, paymentEntities = 12, 4

	backlog   = 10 // events of each entity that a lagging handler leaves unhandled
	heldEvery = 5  // events of the first order
)

// protection is how a shop uses this library.
type protection string

const (
	plugin protection = "plugin" // with KeepOrder
	readme protection = "readme" // the plain middlewares with Concurrency
	plain  protection = "plain"  // the same without Concurrency
)

// eachProtection runs test in parallel for each protection.
func eachProtection(t *testing.T, name string, protections []protection, test func(*testing.T, protection)) {
	for _, p := range protections {
		t.Run(name+"/"+string(p), func(t *testing.T) {
			t.Parallel()
			test(t, p)
		})
	}
}

// shop is a service with two topics. Its first consumer never catches up with the orders, and no
// consumer with the payments. Each round of publishing has the next event of every entity.
type shop struct {
	*app.App
	t          *testing.T
	open       opener
	protection protection
	overlap    app.Overlap // of the orders in the first consumer

	orders, payments, group string

	published                      atomic.Int64 // rounds
	ordersCatchUp, paymentsCatchUp atomic.Bool
	failed                         sync.Map // numbers of the events that have failed once

	mu        sync.Mutex // is held during a round
	producers []message.Publisher
}

// release is the configuration of one version of the shop.
type release struct {
	first, second broker.Config
	topic         string // where the second client has the orders; empty without a second client
	both          bool   // The first client publishes the orders too.
}

func newShop(t *testing.T, database *testdb.Database, open opener, p protection) *shop {
	id := watermill.NewShortUUID()
	s := &shop{App: app.New(t, database), t: t, open: open, protection: p}
	s.orders, s.payments, s.group = "orders-"+id, "payments-"+id, "shop-"+id
	s.DB.SetMaxOpenConns(16)
	if p == readme { // Two instances share the pool, and each can keep a transaction open for every entity.
		s.DB.SetMaxOpenConns(2*(orderEntities+paymentEntities) + 4)
	}
	return s
}

// start runs the shop on one client until both topics have a backlog.
func (s *shop) start() (original release, stopConsumer func()) {
	s.t.Cleanup(async.Background(s.t.Context(), func(ctx context.Context) {
		for async.Pause(ctx, 50*time.Millisecond) {
			if s.published.Load() < s.handled()+2*backlog && !assert.NoError(s.t, s.publishRound()) {
				return
			}
		}
	}))
	original = release{first: clientFor(s.group, oldShards, s.orders, s.payments)}
	s.deployProducer(original)
	stopConsumer = s.consume(original, lagging)
	if s.protection == readme {
		app.Await(s.t, "orders of a shard in parallel", s.overlap.IsSeen)
	}
	return original, stopConsumer
}

func (s *shop) publishRound() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.producers) == 0 {
		return nil
	}
	number := int(s.published.Add(1))
	var events []*message.Message
	for _, entity := range shopEntities() {
		events = append(events, app.Event(entity, number))
	}
	producer := s.producers[number%len(s.producers)]
	return errors.Join(
		producer.Publish(s.orders, events[:orderEntities]...), producer.Publish(s.payments, events[orderEntities:]...))
}

func shopEntities() (entities []string) {
	for i := range orderEntities {
		entities = append(entities, fmt.Sprint("order-", i))
	}
	for i := range paymentEntities {
		entities = append(entities, fmt.Sprint("payment-", i))
	}
	return entities
}

// handled returns the number of effects per order, on average.
func (s *shop) handled() (rounds int64) {
	// After an error the publisher waits.
	_ = s.DB.QueryRow("SELECT COUNT(*) FROM effects WHERE entity LIKE 'order-%'").Scan(&rounds)
	return rounds / orderEntities
}

// advance waits for the effects of some more rounds.
func (s *shop) advance() {
	s.t.Helper()
	goal := s.handled() + backlog/2
	app.Await(s.t, "progress", func() bool { return s.handled() >= goal })
}

// deployProducer is a rolling deploy: for a while, the rounds alternate between the running producer and a new one.
func (s *shop) deployProducer(r release) {
	s.t.Helper()
	next, _ := s.open(r.first)
	if r.topic != "" {
		second, _ := s.open(r.second)
		routing := resharding.TwoClients{First: next, Second: second, From: s.orders, To: r.topic, Both: r.both}
		next = ordering.NewPublisher(routing, app.Entity)
	}
	previous := s.producers
	s.runProducers(append(slices.Clip(previous), next)...)
	goal := s.published.Load() + 4
	app.Await(s.t, "rounds of both versions", func() bool { return s.published.Load() >= goal })
	s.runProducers(next)
	for _, producer := range previous {
		require.NoError(s.t, producer.Close())
	}
}

// runProducers lets the given producers take turns. Without any, publishing pauses.
func (s *shop) runProducers(producers ...message.Publisher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.producers = producers
}

// pace is how fast a consumer handles orders. A prompt one overtakes a lagging one as soon as its topic lets it.
type pace int

const (
	lagging pace = iota
	prompt
)

// consume starts an instance, and waits for progress unless publishing pauses. All have the same handler names.
func (s *shop) consume(r release, pace pace) (stop func()) {
	s.t.Helper()
	publisher, subscriber := s.open(r.first)
	router := s.protectedRouter(publisher, subscriber)
	router.AddConsumerHandler("billing", s.payments, subscriber, s.handler(lagging, &s.paymentsCatchUp))
	topic := s.orders
	if r.topic != "" {
		topic = r.topic
		_, subscriber = s.open(r.second)
	}
	router.AddConsumerHandler("stock", topic, subscriber, s.handler(pace, &s.ordersCatchUp))
	stop = routers.Run(s.t, router)
	if len(s.producers) > 0 {
		s.advance()
	}
	return stop
}

// protectedRouter takes the first client, which keeps the poison topic.
func (s *shop) protectedRouter(publisher message.Publisher, subscriber message.Subscriber) *message.Router {
	if s.protection == plugin {
		retry := middleware.RetryPolicy{ImmediateAttempts: 1, InitialBackoff: 50 * time.Millisecond}
		return s.Router(s.t, s.Plugin(middleware.KeepOrder(app.Entity), middleware.Retry(retry)))
	}
	router, logger := s.Router(s.t), middleware.Logger(s.Logger)
	options := []middleware.PartitioningOption{logger}
	if s.protection == readme {
		options = append(options, middleware.Concurrency(16))
	}
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(s.Store, publisher, subscriber, s.poisonTopic(), logger))(s.t),
		testdb.Must(middleware.NewPartitioning(app.Entity, options...))(s.t),
		testdb.Must(middleware.NewDeduplication(s.Store, app.Key, logger))(s.t),
	)
	return router
}

func (s *shop) poisonTopic() string { return s.group + ".poison" }

// drainOrders pauses the producer until every order event has taken effect.
func (s *shop) drainOrders() {
	s.t.Helper()
	defer s.runProducers(s.producers...)
	s.runProducers()
	s.ordersCatchUp.Store(true)
	app.Await(s.t, "all orders", func() bool { return s.handled() == s.published.Load() })
	s.ordersCatchUp.Store(false)
}

func (s *shop) handler(pace pace, catchUp *atomic.Bool) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		number, err := app.Number(msg)
		if err != nil {
			return err
		}
		if s.protection == readme && message.HandlerNameFromCtx(msg.Context()) == "stock" {
			s.overlap.Watch(oldShards)
		}
		for pace == lagging && !catchUp.Load() && number > s.published.Load()-backlog && s.t.Context().Err() == nil {
			if !async.Pause(msg.Context(), 10*time.Millisecond) {
				return msg.Context().Err()
			}
		}
		if msg.Metadata.Get("entity") == "order-0" && number%heldEvery == 0 {
			if _, failedBefore := s.failed.LoadOrStore(number, true); !failedBefore {
				return errors.New("the first attempt fails, so that the event is held or retried")
			}
		}
		return s.Handle(msg)
	}
}

// finish stops the producer, and requires each event's effect once and in order.
func (s *shop) finish() {
	s.t.Helper()
	s.advance()
	s.runProducers()
	s.paymentsCatchUp.Store(true)
	want := make([]int, s.published.Load())
	for i := range want {
		want[i] = i + 1
	}
	events := len(want) * (orderEntities + paymentEntities)
	app.Await(s.t, "all effects", func() bool { return testdb.Count(s.t, s.DB, "SELECT COUNT(*) FROM effects") >= events })
	s.AwaitHeld(s.t, 0)
	require.NotContains(s.t, s.Log(), "Message poisoned")
	require.NotRegexp(s.t, "several partitions|has swallowed|before its transaction commits", s.Log())
	for _, entity := range shopEntities() {
		require.Equal(s.t, want, s.Effects(s.t, entity), entity)
	}
	s.t.Logf("%d events", events)
}
