package broker_test

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	concurrency = 8
	lanes       = 2           // so that even a short test has many entities in the lane of one that hangs
	patience    = time.Minute // for what must happen
)

var entityOf = ordering.FromMetadata("entity")

// The indexes of subscribers.
const (
	ownKafka = iota
	ownAMQP
	watermillKafka
	watermillAMQP
)

// subscribers are the four that can deliver a shard's messages concurrently.
var subscribers = []struct {
	name      string
	broker    services.Name
	watermill bool
}{
	ownKafka:       {"kafka/own", services.Kafka, ownClients},
	ownAMQP:        {"amqp4/own", services.AMQP4, ownClients},
	watermillKafka: {"kafka/watermill", services.Kafka, watermillClients},
	watermillAMQP:  {"amqp4/watermill", services.AMQP4, watermillClients},
}

// onOneSubscriber runs the case with that number on one of the four subscribers, so that a table's cases take turns.
// With TEST_LONG it runs the case on all of them, and on RabbitMQ 3.
func onOneSubscriber(t *testing.T, number int, test func(t *testing.T, s server)) {
	t.Helper()
	if need.Long() {
		onEachBroker(t, test)
		return
	}
	subscriber := subscribers[number%len(subscribers)]
	t.Run(subscriber.name, func(t *testing.T) {
		t.Parallel()
		test(t, server{url: brokerURL(t, subscriber.broker), watermill: subscriber.watermill})
	})
}

// onEachSubscriber is onEachBroker, but has RabbitMQ 3 only with TEST_LONG.
func onEachSubscriber(t *testing.T, test func(t *testing.T, s server)) {
	t.Helper()
	if need.Long() {
		onEachBroker(t, test)
		return
	}
	for number := range subscribers {
		onOneSubscriber(t, number, test)
	}
}

// onHalfOfSubscribers gives the row of a table one subscriber of each broker, and the next row the other two. With
// TEST_LONG it is onEachBroker.
func onHalfOfSubscribers(t *testing.T, row int, test func(t *testing.T, s server)) {
	t.Helper()
	if need.Long() {
		onEachBroker(t, test)
		return
	}
	for _, number := range [][]int{{ownKafka, watermillAMQP}, {watermillKafka, ownAMQP}}[row%2] {
		onOneSubscriber(t, number, test)
	}
}

// setUp says how a service differs from the README's three router middlewares on PostgreSQL.
type setUp struct {
	broker        broker.Config    // By default it has one shard, and a prefetch of 100.
	database      *testdb.Database // as the service reaches it
	pool          int
	store         []deduplicator.Option
	retry         middleware.RetryPolicy
	deduplication []middleware.DeduplicationOption

	withoutFailureHandling bool
	withoutDeduplication   bool // The handler then writes nothing.
	aroundAttempt          message.HandlerMiddleware
	decorator              message.SubscriberDecorator
}

// service has one handler under the option Concurrency, and records what becomes of its events. An event's UUID is its
// number in the order of publishing.
type service struct {
	t          *testing.T
	setUp      setUp
	topic      string
	publisher  message.Publisher
	subscriber message.Subscriber
	db         *sql.DB
	store      *deduplicator.Store
	log        *serviceLog

	payload    []byte // of the events that are published next
	mayOverlap bool   // A handler may outlive its connection, while another instance has its entity.

	published                int
	calls, applied, poisoned atomic.Int64
	running                  gauge    // calls of the handler
	busy                     sync.Map // the entities of those calls
}

func newService(t *testing.T, s server, with setUp) *service {
	t.Helper()
	config := &with.broker
	config.Shards = cmp.Or(config.Shards, 1)
	topic, group := newTopic(t, s.url, topicOptions{shards: config.Shards})
	t.Cleanup(func() {
		if hosts, isKafka := strings.CutPrefix(s.url, "kafka://"); isKafka {
			deleteKafkaTopics(t, hosts, topic, topic+".poison")
		} else {
			rabbitmq.Drop(t, s.url, topic+".poison", config.Shards, strings.ReplaceAll(group, ".", ":"))
		}
	})
	config.Group, config.Topics = group, map[string][]string{topic: {group}}
	if s.watermill && config.WatermillAMQP == nil {
		config.WatermillAMQP = func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = 100 }
	}
	svc := newServiceWithoutClients(t, topic, with)
	svc.connect(s)
	return svc
}

func newServiceWithoutClients(t *testing.T, topic string, with setUp) *service {
	t.Helper()
	if with.database == nil {
		with.database = testdb.Create(t, testdb.PGX)
	}
	db, pool := with.database.Open(t), cmp.Or(with.pool, concurrency+4)
	db.SetMaxOpenConns(pool)
	db.SetMaxIdleConns(pool)
	testdb.Exec(t, db, "CREATE TABLE effects (call_number integer, entity varchar(40), event integer)")
	store := teststore.Open(t, db, with.store...)
	return &service{t: t, setUp: with, topic: topic, db: db, store: store, log: &serviceLog{Recorder: logs.NewRecorder()}}
}

func deleteKafkaTopics(t *testing.T, hosts string, topics ...string) {
	client := testdb.Must(kgo.NewClient(kgo.SeedBrokers(strings.Split(hosts, ",")...)))(t)
	defer client.Close()
	request := kmsg.NewPtrDeleteTopicsRequest()
	for _, topic := range topics {
		request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &topic})
	}
	testdb.Must(request.RequestWith(context.WithoutCancel(t.Context()), client))(t)
}

func (s *service) connect(to server) {
	s.publisher, s.subscriber = openWithLogger(s.t, to, s.setUp.broker, s.log)
}

// start runs a router. Its handler writes an event's effect if behave returns nil.
func (s *service) start(behave message.NoPublishHandlerFunc) (stop func()) {
	router, logger := message.NewDefaultRouter(watermill.NopLogger{}), middleware.Logger(s.log)
	add := func(m message.HandlerMiddleware, err error) {
		require.NoError(s.t, err)
		router.AddMiddleware(m)
	}
	if !s.setUp.withoutFailureHandling {
		publisher, retry := countingPublisher{s.publisher, &s.poisoned}, middleware.Retry(s.setUp.retry)
		add(middleware.NewFailureHandling(s.store, publisher, s.subscriber, s.topic+".poison", retry, logger))
	}
	if s.setUp.aroundAttempt != nil {
		router.AddMiddleware(s.setUp.aroundAttempt)
	}
	add(middleware.NewPartitioning(entityOf, middleware.Concurrency(concurrency), middleware.Lanes(lanes), logger))
	if !s.setUp.withoutDeduplication {
		add(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), append(slices.Clip(s.setUp.deduplication), logger)...))
	}
	if s.setUp.decorator != nil {
		router.AddSubscriberDecorators(s.setUp.decorator)
	}
	router.AddConsumerHandler("stock", s.topic, s.subscriber, func(msg *message.Message) error { return s.handle(msg, behave) })
	return routers.Run(s.t, router)
}

func (s *service) handle(msg *message.Message, behave message.NoPublishHandlerFunc) error {
	ctx, entity, call := msg.Context(), msg.Metadata.Get("entity"), s.calls.Add(1)
	if other, isBusy := s.busy.LoadOrStore(entity, msg.UUID); isBusy && !s.mayOverlap {
		s.t.Errorf("events %s and %s of entity %s run at once", other, msg.UUID, entity)
	}
	defer s.busy.Delete(entity)
	s.running.add(1)
	defer s.running.add(-1)
	if err := behave(msg); err != nil {
		return err
	}
	if s.setUp.withoutDeduplication {
		s.applied.Add(1)
		return nil
	}
	middleware.AfterCommit(ctx, func() { s.applied.Add(1) })
	insert := core.StoreOf(s.store).Database().Bind("INSERT INTO effects VALUES (?, ?, ?)")
	_, err := middleware.Tx(ctx).ExecContext(ctx, insert, call, entity, numberOf(msg))
	return err
}

func succeed(*message.Message) error { return nil }

func numberOf(msg *message.Message) int {
	number, _ := strconv.Atoi(msg.UUID)
	return number
}

// workload is a number of new entities, each with some consecutive events.
type workload struct{ entities, eventsEach int }

// publish sends a workload, and returns its events.
func (s *service) publish(w workload) []*message.Message {
	events := make([]*message.Message, w.entities*w.eventsEach)
	for i := range events {
		events[i] = event(fmt.Sprint("order-", s.published+i/w.eventsEach), strconv.Itoa(s.published+i))
		events[i].Payload = s.payload
	}
	s.published += len(events)
	for batch := range slices.Chunk(events, 500) {
		require.NoError(s.t, s.publisher.Publish(s.topic, batch...))
	}
	return events
}

// publishFor sends one more event of an entity.
func (s *service) publishFor(entity string) {
	require.NoError(s.t, s.publisher.Publish(s.topic, event(entity, strconv.Itoa(s.published))))
	s.published++
}

// awaitAtLeast returns when counter has reached want. It gives up if the counter stops rising.
func (s *service) awaitAtLeast(counter *atomic.Int64, want int) {
	s.t.Helper()
	for last := counter.Load(); last < int64(want); last = counter.Load() {
		require.Eventually(s.t, func() bool { return counter.Load() > last }, patience, 10*time.Millisecond,
			"stopped at %d of %d; the log ends with %s", last, want, s.log)
	}
}

// awaitAllEffects waits until all events have taken effect, once and in their entity's order, and none is poisoned.
func (s *service) awaitAllEffects() {
	s.t.Helper()
	s.awaitEffectsExceptPoisoned(0)
}

// awaitEffectsExceptPoisoned is awaitAllEffects where exactly that many events become dead letters instead.
func (s *service) awaitEffectsExceptPoisoned(poisoned int) {
	s.t.Helper()
	s.awaitAtLeast(&s.poisoned, poisoned)
	testdb.Await(s.t, s.db, s.published-poisoned, "SELECT COUNT(*) FROM effects")
	testdb.Want(s.t, s.db, 0, `SELECT COUNT(*) FROM (
		SELECT event, LAG(event) OVER (PARTITION BY entity ORDER BY call_number) AS previous FROM effects
	) e WHERE event <= previous`)
	require.EqualValues(s.t, poisoned, s.poisoned.Load())
}

// block waits for release or the end of the test. It ignores the message's context.
func (s *service) block(release <-chan struct{}) {
	select {
	case <-release:
	case <-s.t.Context().Done():
	}
}

// blockUntilCallsAtOnce returns a behaviour that lets no call return until n calls run at once.
func (s *service) blockUntilCallsAtOnce(n int) message.NoPublishHandlerFunc {
	var arrived atomic.Int64
	complete := make(chan struct{})
	return func(*message.Message) error {
		if arrived.Add(1) == int64(n) {
			close(complete)
		}
		s.block(complete)
		return nil
	}
}

// requireCallsAtOnce checks that exactly n calls have run at once, and that the log has announced that limit.
func (s *service) requireCallsAtOnce(n int) {
	s.t.Helper()
	require.Equal(s.t, n, s.running.highest(), "calls at once")
	require.EqualValues(s.t, n, s.log.maxParallel.Load(), `max_parallel of "Handler is protected"`)
}

// gauge is a number that remembers its highest value.
type gauge struct {
	mu          sync.Mutex
	value, peak int
}

func (g *gauge) add(n int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.value += n
	g.peak = max(g.peak, g.value)
}

func (g *gauge) highest() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.peak
}

// countingPublisher counts the messages that the broker has stored.
type countingPublisher struct {
	message.Publisher
	stored *atomic.Int64
}

func (p countingPublisher) Publish(topic string, messages ...*message.Message) error {
	err := p.Publisher.Publish(topic, messages...)
	if err == nil {
		p.stored.Add(int64(len(messages)))
	}
	return err
}

// serviceLog keeps the errors and warnings of the middlewares and the clients, and the handler's announced limit.
type serviceLog struct {
	*logs.Recorder
	maxParallel atomic.Int64
}

func (l *serviceLog) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l *serviceLog) Info(msg string, fields watermill.LogFields) {
	if limit, ok := fields["max_parallel"].(int); ok && msg == "Handler is protected" {
		l.maxParallel.Store(int64(limit))
	}
}

func (l *serviceLog) linesWith(text string) (lines []string) {
	for _, entry := range l.Errors() {
		if line := fmt.Sprint(entry.Msg, ": ", entry.Err); strings.Contains(line, text) {
			lines = append(lines, line)
		}
	}
	return lines
}

// String returns the last few lines.
func (l *serviceLog) String() string {
	lines := l.linesWith("")
	return strings.Join(lines[max(0, len(lines)-5):], "\n")
}
