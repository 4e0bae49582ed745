package components_test

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

const patience = time.Minute

var errPlanned = errors.New("planned")

// service is one run of a process. PostgreSQL is also its broker, so messages outlast a restart.
type service struct {
	*testing.T
	db        *sql.DB
	brokerDB  *sql.DB
	log       *logs.Recorder
	router    *message.Router
	publisher message.Publisher
	store     *deduplicator.Store
	outbox    *deduplicator.Outbox

	// A component sets these.
	send   func(id string) // Equal ids make duplicates.
	beside routers.Router  // Its own router, if it has one.

	isRepaired          bool
	hasFailed, isBroken atomic.Bool
	stop                func()
}

var modes = map[string]func(*service){
	"plugin": func(s *service) {
		s.router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), middleware.AnyOrder()))
	},
	"plain": (*service).deduplicate,
	"failure handling": func(s *service) {
		// The broken message is still being retried when its process stops.
		patient := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 100})
		s.router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(s.store, s.newPublisher(), nil, "poison",
			patient, middleware.Logger(s.log)))(s))
		s.deduplicate()
	},
}

func (s *service) deduplicate() {
	s.router.AddMiddleware(testdb.Must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(),
		middleware.Outbox(s.outbox), middleware.Logger(s.log)))(s))
}

func start(t *testing.T, database *testdb.Database, setUps ...func(*service)) *service {
	t.Helper()
	s := &service{T: t, db: database.Open(t), brokerDB: database.Open(t), log: logs.NewRecorder()}
	testdb.Exec(t, s.db, "CREATE TABLE IF NOT EXISTS effects (id text)")
	s.router, s.publisher = message.NewDefaultRouter(s.log), s.newPublisher()
	s.store = testdb.Must(deduplicator.Open(t.Context(), s.db))(t)
	s.outbox = deduplicator.NewOutbox(s.store, s.newPublisher())
	s.router.AddPlugin(s.outbox.Plugin)
	s.send = func(id string) { s.publish("orders", id) }
	for _, setUp := range setUps {
		setUp(s)
	}
	stops := []func(){routers.Run(t, s.router)}
	if s.beside != nil {
		stops = append(stops, routers.Run(t, s.beside))
	}
	s.stop = func() {
		for _, stop := range slices.Backward(stops) {
			stop()
		}
	}
	return s
}

func (s *service) brokerConfig() sqlshard.Config {
	return sqlshard.Config{
		DB: s.brokerDB, Group: "shop", Shards: 1, PollInterval: 20 * time.Millisecond,
		Key: func(*message.Message) (string, error) { return "all", nil },
	}
}

func (s *service) newPublisher() message.Publisher {
	publisher := testdb.Must(sqlshard.NewPublisher(s.brokerConfig(), nil))(s)
	s.Cleanup(func() { _ = publisher.Close() })
	return publisher
}

func (s *service) newSubscriber() message.Subscriber {
	return testdb.Must(sqlshard.NewSubscriber(s.brokerConfig(), nil))(s)
}

func (s *service) publish(topic, id string) {
	require.NoError(s, s.publisher.Publish(topic, message.NewMessage(id, nil)))
}

// apply writes an effect. After that, "flaky" fails once, and "broken" fails until the service is repaired.
func (s *service) apply(ctx context.Context, id string) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects VALUES ($1)", id)
	switch {
	case id == "flaky" && !s.hasFailed.Swap(true):
		return errPlanned
	case id == "broken" && !s.isRepaired:
		s.isBroken.Store(true)
		return errPlanned
	}
	return err
}

func (s *service) handle(msg *message.Message) error { return s.apply(msg.Context(), msg.UUID) }

func (s *service) consumeOrders() {
	s.router.AddConsumerHandler("stock", "orders", s.newSubscriber(), s.handle)
}

// awaitIdle waits until no message is left in the broker or the store.
func (s *service) awaitIdle() {
	testdb.Await(s, s.db, 0, `SELECT (SELECT COUNT(*) FROM held_messages) + (SELECT COUNT(*) FROM output_messages) +
		(SELECT COUNT(*) FROM scheduled_messages) +
		(SELECT COUNT(*) FROM sqlshard_groups JOIN sqlshard_shards USING (topic, shard) WHERE acked_offset < last_offset)`)
}

// published counts the different messages of a topic, and all of them.
func (s *service) published(topic string) (different, all int) {
	const query = "SELECT COUNT(DISTINCT uuid), COUNT(*) FROM sqlshard_messages WHERE topic = $1"
	require.NoError(s, s.db.QueryRowContext(s.Context(), query, topic).Scan(&different, &all))
	return different, all
}

func (s *service) warnings() (warnings []string) {
	for _, entry := range s.log.Errors() {
		if entry.Msg == "Check the set-up" {
			warnings = append(warnings, entry.Err.Error())
		}
	}
	return warnings
}
