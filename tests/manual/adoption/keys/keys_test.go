// Package keys_test follows docs/start/adopting.md under load, with the SQL of that page.
package keys_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

func TestServiceWithItsOwnInboxMovesUnderLoad(t *testing.T) {
	t.Parallel()
	for name, hasPlugin := range map[string]bool{"middlewares": false, "plugin": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) { moveUnderLoad(t, database, hasPlugin) })
		})
	}
}

func moveUnderLoad(t *testing.T, database *testdb.Database, hasPlugin bool) {
	s := newService(t, database)
	poisonQueue := gochannel.NewGoChannel(gochannel.Config{OutputChannelBuffer: 1}, nil)
	deadLetters := testdb.Must(poisonQueue.Subscribe(t.Context(), "orders.stock.poison"))(t)
	protect := func(store *deduplicator.Store) *message.Router {
		router := message.NewDefaultRouter(nil)
		if hasPlugin {
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder()))
			return router
		}
		quiet := middleware.Logger(router.Logger())
		router.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(store, poisonQueue, nil, "orders.stock.poison", quiet))(t),
			testdb.Must(middleware.NewPartitioning(deduplicator.FromUUID(), middleware.Concurrency(16), quiet))(t),
			testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(t),
		)
		return router
	}

	old := s.start(t, s.handleWithOwnTable, message.NewDefaultRouter(nil))
	load := startTraffic(t, old)
	load.sendTo(t, old)

	_, err := deduplicator.Open(t.Context(), s.db)
	require.ErrorContains(t, err, `deduplicator.Prefix("inbox_")`)
	store := teststore.Open(t, database.Open(t), deduplicator.Prefix("inbox_"))

	// Step 1, during which a new instance holds or poisons a message that an old one then processes.
	both := s.start(t, s.handleWithBothTables, protect(store))
	load.sendTo(t, old, both)
	both.deliver(t, unlucky)
	old.deliver(t, unlucky)
	load.sendTo(t, both)
	old.stop()

	// Step 2.
	s.runScript(t, documented(t, "start/adopting.md", "(?s)-- "+string(s.dialect)+"\n(.*?)```"))

	// The plugin's further step.
	if hasPlugin {
		list := documented(t, "plugin/setup.md", "(?s)-- all databases\n(.*?);")
		id := strconv.Itoa(testdb.Count(t, s.db, list))
		require.Zero(t, operate.Command(t.Context(), store, []string{"retry", "--yes", id}))
		testdb.Await(t, s.db, 0, "SELECT COUNT(*) FROM ("+list+") listed")
	}

	// Step 3.
	store = teststore.Open(t, database.Open(t), deduplicator.Prefix("inbox_"))
	last := s.start(t, s.handleWithStoreOnly, protect(store))
	load.sendTo(t, both, last)
	load.sendTo(t, last)
	both.stop()
	s.runScript(t, "DROP TABLE processed_messages")
	load.stop()

	if !hasPlugin { // The copied key recognizes the dead letter, even if it is requeued this late.
		letter := wait.Receive(t, "the dead letter", deadLetters)
		require.Equal(t, unlucky, letter.UUID)
		wait.Publish(t, last.broker, "orders", letter)
	}

	events := int(load.events.Load())
	testdb.Await(t, s.db, 0, "SELECT COUNT(*) FROM inbox_held_messages")
	testdb.Want(t, s.db, events+1, "SELECT COUNT(DISTINCT id) FROM effects")
	for n := range events {
		last.deliver(t, strconv.Itoa(n+1))
	}
	last.deliver(t, unlucky)
	testdb.Want(t, s.db, events+1, "SELECT COUNT(*) FROM effects")
	t.Logf("%d events", events+1)
}

// documented returns the first group of pattern in a page of the manual.
func documented(t *testing.T, page, pattern string) string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindSubmatch(testdb.Must(os.ReadFile("../../../../docs/" + page))(t))
	require.NotNil(t, match, pattern)
	return string(match[1])
}

// unlucky is the key of a message that fails in the instance with both tables.
const unlucky = "unlucky"

type service struct {
	db        *sql.DB
	dialect   sqldb.Dialect
	ownInsert string
}

func newService(t *testing.T, database *testdb.Database) *service {
	t.Helper()
	s := &service{db: database.Open(t), dialect: database.Driver.Dialect}
	s.ownInsert = documented(t, "start/adopting.md", `"(INSERT INTO processed_messages .*)"`)
	if s.dialect == sqldb.MySQL {
		s.ownInsert = strings.NewReplacer("INSERT", "INSERT IGNORE", "$1", "?", "ON CONFLICT DO NOTHING", "").Replace(s.ownInsert)
	}
	s.runScript(t, `CREATE TABLE effects (id varchar(200));
		CREATE TABLE processed_messages (consumer_name varchar(100) NOT NULL, message_key varchar(200) NOT NULL,
		processed_at timestamp NOT NULL DEFAULT current_timestamp, PRIMARY KEY (consumer_name, message_key))`)
	return s
}

// runScript runs statements in one session, and again after a deadlock, as an operator would.
func (s *service) runScript(t *testing.T, script string) {
	t.Helper()
	conn := testdb.Must(s.db.Conn(t.Context()))(t)
	defer func() { assert.NoError(t, conn.Close()) }()
	require.NoError(t, sqldb.Retry(t.Context(), time.Minute, func() error {
		for _, statement := range sqldb.Statements(script) {
			if _, err := conn.ExecContext(t.Context(), statement); err != nil {
				return err
			}
		}
		return nil
	}))
}

func (s *service) handleWithOwnTable(msg *message.Message) error {
	return sqldb.InTx(msg.Context(), s.db, nil, func(tx *sql.Tx) error {
		result, err := tx.ExecContext(msg.Context(), s.ownInsert, msg.UUID)
		if err != nil {
			return err
		}
		inserted, err := result.RowsAffected()
		if err != nil || inserted == 0 {
			return err
		}
		return s.effect(tx, msg)
	})
}

func (s *service) handleWithBothTables(msg *message.Message) error {
	tx := middleware.Tx(msg.Context())
	if err := ordering.RequireApplied(tx.ExecContext(msg.Context(), s.ownInsert, msg.UUID)); err != nil {
		return err
	}
	if msg.UUID == unlucky {
		return middleware.Permanent(errors.New("unknown product"))
	}
	return s.effect(tx, msg)
}

func (s *service) handleWithStoreOnly(msg *message.Message) error {
	return s.effect(middleware.Tx(msg.Context()), msg)
}

func (s *service) effect(tx *sql.Tx, msg *message.Message) error {
	_, err := tx.ExecContext(msg.Context(), s.dialect.Rebind("INSERT INTO effects (id) VALUES (?)"), msg.UUID)
	return err
}

type instance struct {
	broker *gochannel.GoChannel
	stop   func()
}

func (s *service) start(t *testing.T, handle message.NoPublishHandlerFunc, router *message.Router) instance {
	t.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddConsumerHandler("stock", "orders", broker, handle)
	return instance{broker: broker, stop: routers.Run(t, router)}
}

// deliver returns when the message is acknowledged.
func (i instance) deliver(t *testing.T, key string) {
	t.Helper()
	require.NoError(t, i.tryDeliver(key))
}

// patience is how long a test waits for an ack, or for progress of the traffic.
const patience = 2 * time.Minute

// tryDeliver is deliver for goroutines other than the test's own.
func (i instance) tryDeliver(key string) error {
	result := make(chan error, 1)
	go func() { result <- i.broker.Publish("orders", message.NewMessage(key, nil)) }()
	select {
	case err := <-result:
		return err
	case <-time.After(patience):
		return fmt.Errorf("timed out waiting for the ack of message %q", key)
	}
}

// traffic sends each new event twice at once, with a duplicate of an earlier one, each to a random instance.
type traffic struct {
	events atomic.Int64
	stop   func()

	mu        sync.Mutex // is held during a round of deliveries
	instances []instance
}

func startTraffic(t *testing.T, first instance) *traffic {
	t.Helper()
	random := rand.New(rand.NewPCG(env.Seed(t, "ADOPTION_SEED"), 0))
	load := &traffic{instances: []instance{first}}
	load.stop = async.Background(t.Context(), func(ctx context.Context) {
		for async.Pause(ctx, time.Millisecond) && !t.Failed() {
			load.mu.Lock()
			next := load.events.Add(1)
			var round sync.WaitGroup
			for _, event := range []int64{next, next, 1 + random.Int64N(next)} {
				to := load.instances[random.IntN(len(load.instances))]
				round.Go(func() { assert.NoError(t, to.tryDeliver(strconv.FormatInt(event, 10))) })
			}
			round.Wait()
			load.mu.Unlock()
		}
	})
	t.Cleanup(load.stop)
	return load
}

// sendTo redirects the traffic, and returns when the instances have had some of it.
func (l *traffic) sendTo(t *testing.T, instances ...instance) {
	t.Helper()
	l.mu.Lock()
	l.instances = instances
	enough := l.events.Load() + 50
	l.mu.Unlock()
	require.False(t, t.Failed(), "the traffic has stopped")
	require.Eventually(t, func() bool { return l.events.Load() > enough }, patience, 10*time.Millisecond, "50 more events")
}
