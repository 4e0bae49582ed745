package halffailure_test

import (
	"context"
	"database/sql"
	"errors"
	"net/url"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

const (
	// patience is for what must happen.
	patience     = 3 * time.Minute
	pollInterval = 200 * time.Millisecond
	waveInterval = 2 * time.Second

	// maxBacklog keeps the producer from burying a slow server under its waves.
	maxBacklog = 200
)

// service is a case's two instances, with their servers, the producer and the consumer of their outputs.
type service struct {
	testCase
	t     *testing.T
	log   *logs.Recorder
	db    *sql.DB // The test's own pool, on the primary.
	topic string  // It is also the name of the group.

	// The leader starts first. Only it connects through the links.
	leader, follower         *instance
	databaseLink, brokerLink *proxy.Proxy
	pair                     *standby.Pair

	traffic       *traffic
	producer      message.Publisher
	sending       atomic.Bool
	sawChain      atomic.Bool
	startFollower func()

	mu           sync.Mutex
	traps        map[event]trap
	transactions map[*sql.Tx]bool
	sharedOne    bool            // A transaction has had several messages.
	poisoned     map[string]bool // by key
	outputs      map[string]int  // The position of each UUID's first arrival.
}

func newService(t *testing.T, c testCase) *service {
	s := &service{
		testCase: c, t: t, log: logs.NewRecorder(), topic: "half-" + watermill.NewShortUUID(), traffic: newTraffic(c),
		traps: map[event]trap{}, transactions: map[*sql.Tx]bool{}, poisoned: map[string]bool{}, outputs: map[string]int{},
	}
	broker, linkedBroker := s.setUpBroker()
	dsn, linkedDSN := s.setUpDatabase()
	if s.hasGroups() || s.has(chained) { // The first batches are shared, before anything can have made the groups pause.
		s.send(s.traffic.wave(entitiesInWave, 3*eventsInWave))
	}
	s.leader = s.start("leader", linkedDSN, linkedBroker)
	s.startFollower = func() { s.follower = s.start("follower", dsn, broker) }
	s.startFollower()
	t.Cleanup(s.logFailure)
	return s
}

func (s *service) setUpDatabase() (dsn, linkedDSN string) {
	const create = "CREATE TABLE effects (id serial PRIMARY KEY, entity text, number int, in_order boolean, output text)"
	if s.has(cutOffStandby) {
		s.pair = standby.New(s.t, standby.Synchronous)
		s.db = s.pair.Primary
		testdb.Exec(s.t, s.db, create)
		dsn = s.pair.DSN
		if s.has(pooled) {
			dsn = stores.ForPooler("pgx", s.pair.AddPoolers())
		}
		return dsn, dsn
	}
	driver, idleTimeout, idleLimit := testdb.PGX, "idle_in_transaction_session_timeout", "8s"
	if s.has(mariaDB) {
		driver, idleTimeout, idleLimit = testdb.MySQL, "idle_transaction_timeout", "8"
	}
	var database, limited *testdb.Database
	if s.has(pooled) { // PgBouncer passes no settings on, so the case needs a server of its own.
		server := services.NewInstance(s.t, services.Postgres)
		s.db = standby.Open(s.t, "pgx", server.Value())
		pooler := services.NewInstance(s.t, services.PgBouncer, server)
		database = &testdb.Database{Driver: driver, DSN: stores.ForPooler("pgx", pooler.Value())}
		limited = database
		if s.has(silentDatabase) {
			standby.Set(s.t, s.db, idleTimeout, idleLimit)
		}
	} else {
		database = testdb.Create(s.t, driver)
		s.db, limited = database.Open(s.t), database.With(s.t, idleTimeout, idleLimit)
	}
	testdb.Exec(s.t, s.db, create)
	if !s.has(silentDatabase) {
		return database.DSN, database.DSN
	}
	// Only the server can end the transactions of an instance that it no longer hears from.
	linked := limited.Through(s.t, func(upstream string) string {
		s.databaseLink = proxy.New(s.t, upstream)
		return s.databaseLink.Address
	})
	return database.DSN, linked.DSN
}

func (s *service) setUpBroker() (broker, linked brokers.Broker) {
	broker = brokers.Broker{Name: services.AMQP4, Watermill: s.has(watermillAMQP, watermillKafka)}
	if s.has(kafka, watermillKafka) {
		broker.Name = services.Kafka
	}
	broker.Value = services.Value(s.t, broker.Name)
	s.createTopic(broker, s.topic)
	if !s.has(noOutputs) {
		s.createTopic(broker, s.outputTopic())
		s.readOutputs(broker)
	}
	s.producer = brokers.Open(broker.Publisher())(s.t)
	if s.has(readme) {
		s.requeueDeadLetters(broker)
	}

	linked = broker
	if s.has(lostBroker, silentBroker) {
		address := broker.Value
		if broker.Name != services.Kafka {
			address = testdb.Must(url.Parse(address))(s.t).Host
		}
		s.brokerLink = proxy.New(s.t, address)
		linked.Proxy = s.brokerLink.Address
	}
	return broker, linked
}

func (s *service) outputTopic() string { return s.topic + "-out" }

// createTopic creates a topic and a group of the same name.
func (s *service) createTopic(broker brokers.Broker, topic string) {
	s.t.Cleanup(func() { broker.Drop(s.t, topic, topic) })
	subscriber := testdb.Must(broker.Subscriber(topic))(s.t)
	require.NoError(s.t, subscriber.(message.SubscribeInitializer).SubscribeInitialize(topic))
	require.NoError(s.t, subscriber.Close())
}

func (s *service) readOutputs(broker brokers.Broker) {
	s.read(broker, s.outputTopic(), func(msg *message.Message) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if _, isDuplicate := s.outputs[msg.UUID]; !isDuplicate {
			s.outputs[msg.UUID] = len(s.outputs)
		}
	})
}

// read passes a topic's messages to receive until the test ends.
func (s *service) read(broker brokers.Broker, topic string, receive func(*message.Message)) {
	var reader sync.WaitGroup
	s.t.Cleanup(reader.Wait)
	subscriber := brokers.Open(broker.Subscriber(topic))(s.t)
	messages := testdb.Must(subscriber.Subscribe(s.t.Context(), topic))(s.t)
	reader.Go(func() {
		for msg := range messages {
			receive(msg)
			msg.Ack()
		}
	})
}

func (s *service) setTrap(e event, trap trap) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.traps[e] = trap
}

// noteCall records a call of the handler, and returns the event's trap or nil.
func (s *service) noteCall(tx *sql.Tx, e event) trap {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sharedOne = s.sharedOne || s.transactions[tx]
	s.transactions[tx] = true
	return s.traps[e]
}

// noteChain asks a handler's transaction whether it is part of a chain, until one is.
func (s *service) noteChain(ctx context.Context) error {
	if !s.has(chained) || s.sawChain.Load() {
		return nil
	}
	var inChain bool
	err := middleware.Tx(ctx).QueryRowContext(ctx, testdb.InChain).Scan(&inChain)
	s.sawChain.CompareAndSwap(false, inChain)
	return err
}

func (s *service) notePoisoned(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.poisoned[key] = true
}

// isSetAside reports whether an event is held, or has been poisoned.
func (s *service) isSetAside(e event) bool {
	if !s.isPlain() {
		return testdb.Count(s.t, s.db, s.leader.bind("SELECT COUNT(*) FROM held_messages WHERE message_key = ?"), e.key()) > 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.poisoned[e.key()]
}

// send publishes the entities' events in parallel. Watermill's publishers wait for each message, so a single call would
// be slower than the handlers, and no transactions would overlap.
func (s *service) send(events []event) {
	byEntity := map[string][]*message.Message{}
	for i, msg := range s.traffic.messages(events) {
		entity := ""
		if s.has(watermillAMQP, watermillKafka) {
			entity = events[i].entity
		}
		byEntity[entity] = append(byEntity[entity], msg)
	}
	s.sending.Store(true)
	defer s.sending.Store(false)
	results := make(chan error, len(byEntity))
	for _, messages := range byEntity {
		go func() { results <- s.producer.Publish(s.topic, messages...) }()
	}
	var err error
	for range byEntity {
		err = errors.Join(err, <-results)
	}
	require.NoError(s.t, err)
}

func (s *service) sendWave() { s.send(s.traffic.wave(entitiesInWave, eventsInWave)) }

// sendUntil sends a wave now and then, with some events of each entity, until something has happened.
func (s *service) sendUntil(what string, perEntity int, happened func() bool) {
	s.t.Helper()
	var sentAt time.Time
	s.await(what, func() bool {
		if happened() {
			return true
		}
		if time.Since(sentAt) > waveInterval && s.backlog() < maxBacklog {
			s.send(s.traffic.wave(entitiesInWave, perEntity))
			sentAt = time.Now()
		}
		return false
	})
}

func (s *service) backlog() int {
	return len(s.traffic.events()) - testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM effects")
}

func (s *service) sendUntilWorks(in *instance) {
	s.t.Helper()
	before := in.commits.Load()
	s.sendUntil("a commit by the "+in.name, eventsInWave, func() bool { return in.commits.Load() > before })
}

func (s *service) sendUntilBothInstancesWork() {
	s.t.Helper()
	leader, follower := s.leader.commits.Load(), s.follower.commits.Load()
	s.sendUntil("commits by both instances", eventsInWave, func() bool {
		return s.leader.commits.Load() > leader && s.follower.commits.Load() > follower
	})
}

// requireSharedTransaction keeps a case from passing because its groups or chains never formed. Its waves are large,
// because slow passes through the middlewares let the next messages run alone.
func (s *service) requireSharedTransaction() {
	s.t.Helper()
	if s.has(chained) {
		s.awaitChain()
	}
	if !s.hasGroups() {
		return
	}
	buildBacklog := func(context.Context) {
		if s.sending.Load() {
			time.Sleep(timeout / 10)
		}
	}
	s.follower.afterWrite.Store(&buildBacklog)
	defer s.follower.afterWrite.Store(nil)
	s.sendUntil("a transaction with several messages", 8*eventsInWave, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.sharedOne
	})
}

// awaitChain restarts the follower now and then. On a busy machine the filter's queries make each try at a chain slow,
// and the cooldown after that grows until it outlasts the test.
func (s *service) awaitChain() {
	s.t.Helper()
	const restartAfter = 20 * time.Second
	started := time.Now()
	s.sendUntil("a chain", 8*eventsInWave, func() bool {
		if !s.sawChain.Load() && time.Since(started) > restartAfter {
			s.t.Logf("no chain yet, with a backlog of %d", s.backlog())
			s.follower.stop()
			s.startFollower()
			s.sendUntilBothInstancesWork()
			started = time.Now()
		}
		return s.sawChain.Load()
	})
}

func (s *service) await(what string, happened func() bool) {
	s.t.Helper()
	s.awaitNone(what, func() int {
		if happened() {
			return 0
		}
		return 1
	})
}

// awaitNone returns when nothing is left. It is patient for as long as the number falls, so speed does not matter.
func (s *service) awaitNone(what string, left func() int) {
	s.t.Helper()
	started := time.Now()
	for fewest, progress := left(), started; fewest > 0; {
		if time.Since(progress) > patience {
			s.t.Fatalf("timed out waiting for %s", what)
		}
		time.Sleep(pollInterval)
		if n := left(); n < fewest {
			fewest, progress = n, time.Now()
		}
	}
	s.t.Logf("waited %v for %s", time.Since(started).Round(pollInterval), what)
}

func (s *service) logFailure() {
	if !s.t.Failed() {
		return
	}
	entries := s.log.Errors()
	for _, entry := range entries[max(0, len(entries)-30):] {
		s.t.Log(entry.Msg, entry.Err, entry.Fields)
	}
}
