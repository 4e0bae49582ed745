package postgres_test

import (
	"context"
	"database/sql"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun/driver/pgdriver"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// With one attempt, a conflict that is taken for the handler's failure leaves the message held.
var oneAttempt = middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1, MaxAttempts: 1})

// bank is a database with one account, whose balance is 0.
type bank struct {
	*testdb.Database
	pool *sql.DB // for the test's own statements
}

func newBank(t *testing.T) bank {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	b := bank{database, database.Open(t)}
	testdb.Exec(t, b.pool, "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL); INSERT INTO accounts VALUES (1, 0)")
	return b
}

func (b bank) balance(t *testing.T) int {
	t.Helper()
	return testdb.Count(t, b.pool, "SELECT balance FROM accounts")
}

func openStore(t *testing.T, pool *sql.DB) *deduplicator.Store {
	t.Helper()
	return testdb.Must(deduplicator.Open(t.Context(), pool))(t)
}

func openPGDriver(t *testing.T, database *testdb.Database) *sql.DB {
	t.Helper()
	db := sql.OpenDB(pgdriver.NewConnector(pgdriver.WithDSN(database.DSN)))
	db.SetMaxOpenConns(testdb.PoolSize)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

// consume runs handle under the plugin. The function that it returns delivers a message and waits for its ack.
func consume(t *testing.T, store *deduplicator.Store, handle func(context.Context) error, opts ...middleware.PluginOption) (deliver func(id string)) {
	t.Helper()
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), append(opts, middleware.AnyOrder())...))
	var hasRun atomic.Bool
	router.AddConsumerHandler("deposits", "deposits", broker, func(msg *message.Message) error {
		hasRun.Store(true)
		return handle(msg.Context())
	})
	routers.Run(t, router)
	return func(id string) {
		t.Helper()
		wait.Publish(t, broker, "deposits", message.NewMessage(id, nil))
		require.True(t, hasRun.Load(), "the handler has never run")
	}
}

// handleOneMessage runs handle under the plugin, delivers one message, and waits for its ack.
func handleOneMessage(t *testing.T, store *deduplicator.Store, handle func(context.Context) error, opts ...middleware.PluginOption) {
	t.Helper()
	consume(t, store, handle, opts...)("1")
}

// groupCounts says how many messages were sent, and how many of them joined an earlier message's transaction.
type groupCounts struct{ sent, joined int }

// handleInAGroup delivers messages under the plugin until at least five have joined an earlier message's transaction.
// Only those run handle, also in their later attempts. It waits for all acks.
func handleInAGroup(
	t *testing.T, store *deduplicator.Store, handle func(context.Context) error, opts ...middleware.PluginOption,
) (counts groupCounts) {
	t.Helper()
	const groupSize = 6
	var mu sync.Mutex
	usedTransactions, joined := map[*sql.Tx]bool{}, map[string]bool{}
	hasJoined := func(msg *message.Message) bool {
		mu.Lock()
		defer mu.Unlock()
		// Avoid middleware.Tx, which would change a rerun through JoinDB.
		tx := msg.Context().Value(sqldb.TxKey{}).(*sql.Tx)
		if usedTransactions[tx] {
			joined[msg.UUID] = true
		}
		usedTransactions[tx] = true
		return joined[msg.UUID]
	}

	broker, router := aheadtest.NewSingleShard(), message.NewDefaultRouter(logs.ToTest(t))
	opts = append(opts, middleware.AnyOrder(), middleware.Groups(groupSize))
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), opts...))
	router.AddConsumerHandler("deposits", "deposits", broker, func(msg *message.Message) error {
		if !hasJoined(msg) {
			return nil
		}
		return handle(msg.Context())
	})
	routers.Run(t, router)

	// A group waits only briefly for its messages, so a busy machine can need several rounds.
	wait.Until(t, "messages to share a transaction", func() bool {
		round := make([]*message.Message, groupSize)
		for i := range round {
			round[i] = message.NewMessage(watermill.NewUUID(), nil)
		}
		broker.Send(round...)
		broker.AwaitAcks(t)
		mu.Lock()
		defer mu.Unlock()
		counts = groupCounts{sent: counts.sent + groupSize, joined: len(joined)}
		return counts.joined >= groupSize-1
	})
	return counts
}
