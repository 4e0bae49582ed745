package failover_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

const (
	shards       = 4
	entities     = 5 * shards
	eventsInWave = 2 * entities

	// timeout is each message's. Healthy attempts must meet it on a busy machine too, because an attempt that misses it
	// can lose its connection, and reconnecting slows the next attempts further.
	timeout = 2 * time.Second
)

var modes = map[string][]middleware.PluginOption{
	"single":      {middleware.AnyOrder()},
	"groups":      {middleware.Groups(10), middleware.KeepOrder(ordering.FromMetadata("entity"))},
	"concurrency": {middleware.Concurrency(4), middleware.AnyOrder()},
	"chained":     {middleware.ChainTransactions(), middleware.KeepOrder(ordering.FromMetadata("entity"))},
	readmeMode:    nil,
}

// path is how a service reaches the servers.
type path struct {
	driver string
	pooled bool
}

// Their number is odd, so that each meets both kinds of timeout.
var paths = []path{
	{driver: "pgx"}, {driver: "postgres"}, {driver: stores.Pool}, {driver: stores.OpenDB},
	{driver: "pgx", pooled: true}, {driver: stores.Pool, pooled: true}, {driver: stores.OpenDB, pooled: true},
}

func (p path) String() string {
	if p.pooled {
		return p.driver + ",pgbouncer"
	}
	return p.driver + ",direct"
}

// The standby is cut off under load, for longer than the messages' timeouts, and then takes over.
// PROMOTIONS is the number of rounds. They take turns in the path and in who sets the timeout.
func TestPromotionLosesNoAcknowledgedEffect(t *testing.T) {
	t.Parallel()
	eachPromotion(t, standby.Synchronous, func(t *testing.T, s *service) {
		s.sendWave()
		await(t, "commits that wait for the standby", func() bool {
			return testdb.Count(t, s.pair.Primary, "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") > 3
		})
		time.Sleep(3 * timeout)
		s.pair.Promote()
		s.finish()

		db := s.pair.Standby
		testdb.Want(t, db, s.sent*len(modes), "SELECT COUNT(*) FROM effects")
		committed := map[any]bool{}
		for _, uuid := range column(t, db, "SELECT output FROM effects") {
			committed[uuid] = true
		}
		for uuid := range s.published.uuids.Range {
			if !committed[uuid] {
				t.Errorf("output %s was published, and the failover took its transaction back", uuid)
			}
		}
	})
}

// The new primary lacks the last commits and gives their row numbers out again. It must lose none of its own.
func TestAsynchronousPromotionLosesNothingOfTheNewPrimary(t *testing.T) {
	t.Parallel()
	eachPromotion(t, standby.Asynchronous, func(t *testing.T, s *service) {
		lostFrom := s.sent
		s.sendWave()
		s.awaitAcks()
		s.sendWave()
		lostTo := s.sent

		// The relay has lost outputs at the broker while the new primary stores others under their numbers.
		broker := &stalledSink{reached: make(chan struct{}, 1), resumed: make(chan struct{})}
		store := openStore(t, "pgx", s.pair.DSN)
		outbox := deduplicator.NewOutbox(store, broker, deduplicator.OutboxLogger(watermill.NopLogger{}))
		defer async.Background(t.Context(), func(ctx context.Context) { _ = outbox.Run(ctx) })()
		resume := sync.OnceFunc(func() { close(broker.resumed) })
		defer resume()
		storeOutputs(t, s.pair.Primary, outbox, eventsInWave)
		await(t, "outputs at the broker", func() bool { return len(broker.reached) > 0 })
		s.pair.Promote()
		stored := storeOutputs(t, s.pair.Standby, outbox, 10*eventsInWave)
		resume()
		s.finish()
		for _, uuid := range stored {
			if !broker.has(uuid) {
				t.Errorf("output %s is committed on the new primary and was never published", uuid)
			}
		}

		db, count := s.pair.Standby, "SELECT COUNT(*) FROM effects WHERE event "
		testdb.Want(t, db, lostFrom*len(modes), count+"< "+strconv.Itoa(lostFrom))
		testdb.Want(t, db, 0, count+fmt.Sprintf("BETWEEN %d AND %d", lostFrom, lostFrom+eventsInWave-1))
		testdb.Want(t, db, (s.sent-lostTo)*len(modes), count+">= "+strconv.Itoa(lostTo))
		testdb.Want(t, db, 0, "SELECT (SELECT COUNT(*) FROM processed_messages) - COUNT(*) FROM effects")

		s.send(0, s.sent) // The documented replay.
		s.drain()
		testdb.Want(t, db, s.sent*len(modes), "SELECT COUNT(*) FROM effects")
	})
}

// storeOutputs commits n outputs outside any handler, and returns their UUIDs.
func storeOutputs(t *testing.T, db *sql.DB, outbox *deduplicator.Outbox, n int) (uuids []string) {
	t.Helper()
	var outputs []*message.Message
	for i := range n {
		uuids = append(uuids, watermill.NewUUID())
		outputs = append(outputs, message.NewMessage(uuids[i], nil))
	}
	testdb.NoError(t, sqldb.InTx(t.Context(), db, nil, func(tx *sql.Tx) error {
		return outbox.Publish(t.Context(), tx, "requests", outputs...)
	}))
	return uuids
}

// stalledSink confirms nothing until it is resumed.
type stalledSink struct {
	sink
	reached, resumed chan struct{}
}

func (s *stalledSink) Publish(topic string, messages ...*message.Message) error {
	select {
	case s.reached <- struct{}{}:
	default:
	}
	<-s.resumed
	return s.sink.Publish(topic, messages...)
}

// eachPromotion calls test when a new service has handled some events and its standby is cut off.
func eachPromotion(t *testing.T, replication standby.Replication, test func(*testing.T, *service)) {
	t.Helper()
	for round := range int(env.Number(t, "PROMOTIONS", 1)) {
		via := paths[round%len(paths)]
		t.Run(fmt.Sprint(round, ",", via), func(t *testing.T) {
			s := newService(t, standby.New(t, replication), via, round)
			s.sendWave()
			s.awaitAcks()
			s.awaitChain()
			s.awaitOverlap()
			s.pair.AwaitReplay()
			s.pair.Cut()
			test(t, s)
		})
	}
}

// service has a handler for each mode. Each event writes a row and returns an output, and some are held or
// poisoned first.
type service struct {
	t         *testing.T
	pair      *standby.Pair
	brokers   map[string]*aheadtest.Broker
	published *sink
	sent      int
	failing   atomic.Bool

	sawChain       atomic.Bool
	restartChained func()
	overlap        app.Overlap // of readmeMode
}

func newService(t *testing.T, pair *standby.Pair, via path, round int) *service {
	t.Helper()
	s := &service{t: t, pair: pair, brokers: map[string]*aheadtest.Broker{}, published: &sink{}}
	s.failing.Store(true)
	testdb.Exec(t, pair.Primary, "CREATE TABLE effects (handler text, event int, output text)")
	dsn := pair.DSN
	if via.pooled {
		// The old primary's PgBouncer accepts a login, and then keeps it waiting. Hence the manual's timeout.
		dsn = stores.ForPooler(via.driver, pair.AddPoolers()) + "&connect_timeout=2"
	}
	for name := range modes {
		driver := via.driver
		if name == "chained" && !stores.Pipelines(driver) {
			driver = stores.OpenDB
		}
		store := openStore(t, driver, dsn)
		stop := s.run(name, store, round)
		if name == "chained" {
			s.restartChained = func() {
				stop()
				stop = s.run(name, store, round)
			}
		}
	}
	return s
}

// run starts the handler of a mode, on a new broker.
func (s *service) run(mode string, store *deduplicator.Store, round int) (stop func()) {
	s.t.Helper()
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))(s.t)
	broker := aheadtest.New(shards)
	var users []message.HandlerMiddleware
	if round%2 == 0 {
		users = append(users, routermiddleware.Timeout(timeout))
	} else {
		broker.Timeout = timeout
	}
	if mode == readmeMode {
		s.addMiddlewares(router, store, broker, users)
	} else {
		retry := middleware.Retry(middleware.RetryPolicy{InitialBackoff: 10 * time.Millisecond, MaxBackoff: time.Second})
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), append(modes[mode], retry)...))
		router.AddMiddleware(users...)
	}
	router.AddHandler(mode, "events", broker, "outputs", s.published, s.handle)
	s.brokers[mode] = broker
	return routers.Run(s.t, router)
}

// awaitChain keeps a round from passing because no chain has formed. On a busy machine one slow message lets the next
// 1,000 run alone, and a restart is the quick way out of that.
func (s *service) awaitChain() {
	s.t.Helper()
	for try := 0; !s.sawChain.Load(); try++ {
		if try == 20 {
			s.t.Fatal("no transactions are chained")
		}
		s.restartChained()
		s.sendWave()
		s.awaitAcks()
	}
}

func (s *service) handle(msg *message.Message) ([]*message.Message, error) {
	if message.HandlerNameFromCtx(msg.Context()) == readmeMode {
		s.overlap.Watch(shards)
		if msg.Metadata["fails"] != "" {
			return nil, errors.New("not until it is repaired")
		}
	}
	if s.failing.Load() && msg.Metadata["fails"] != "" {
		return nil, middleware.RetryAfter(errors.New("not yet"), 2*time.Second)
	}
	ctx, output := msg.Context(), message.NewMessage(watermill.NewUUID(), nil)
	var inChain bool
	err := middleware.Tx(ctx).QueryRowContext(ctx, "INSERT INTO effects VALUES ($1, $2, $3) RETURNING ("+testdb.InChain+")",
		message.HandlerNameFromCtx(ctx), msg.UUID, output.UUID).Scan(&inChain)
	if inChain {
		s.sawChain.Store(true)
	}
	return []*message.Message{output}, err
}

func (s *service) sendWave() {
	s.send(s.sent, s.sent+eventsInWave)
	s.sent += eventsInWave
}

func (s *service) send(from, to int) {
	for event := from; event < to; event++ {
		msg := healthyMessage(event)
		if event%17 == 16 {
			msg.Metadata["fails"] = "yes"
		}
		for _, broker := range s.brokers {
			broker.Add(event%shards, msg.Copy())
		}
	}
}

func healthyMessage(event int) *message.Message {
	entity := strconv.Itoa(event % entities)
	msg := message.NewMessage(strconv.Itoa(event), nil)
	msg.Metadata["entity"], msg.Metadata[ordering.PartitionKeyMetadata] = entity, entity
	return msg
}

func (s *service) awaitAcks() {
	s.t.Helper()
	var acked atomic.Bool
	go func() { // It ends with the last ack.
		for _, broker := range s.brokers {
			broker.Wait()
		}
		acked.Store(true)
	}()
	await(s.t, "all acks", acked.Load)
}

// finish sends more events to the new primary, and lets the held ones succeed.
func (s *service) finish() {
	s.t.Helper()
	s.sendWave()
	s.awaitAcks()
	s.failing.Store(false)
	s.drain()
}

// drain waits until nothing is left to do, and checks that each effect is there once and has its output published.
func (s *service) drain() {
	s.t.Helper()
	db := s.pair.Standby
	s.awaitAcks()
	testdb.Await(s.t, db, 0, "SELECT (SELECT COUNT(*) FROM held_messages) + COUNT(*) FROM output_messages")
	testdb.Want(s.t, db, 0, "SELECT COUNT(*) - COUNT(DISTINCT (handler, event)) FROM effects")
	for _, uuid := range column(s.t, db, "SELECT output FROM effects") {
		if !s.published.has(uuid) {
			s.t.Errorf("output %s is committed and was never published", uuid)
		}
	}
}
