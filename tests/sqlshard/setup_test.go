// Package sqlshard_test runs sqlshard on the servers that TEST_POSTGRES_DSN and
// TEST_MARIADB_DSN name.
package sqlshard_test

import (
	"database/sql"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	patience = 30 * time.Second // for what must happen
	shards   = 4
	topic    = "orders"
)

// kit is an empty database.
type kit struct {
	*testing.T
	driver testdb.Driver
	server *testdb.Database
	db     *sql.DB // for the test itself
	user   string  // set by asUserWith
}

func onEach(t *testing.T, test func(k *kit)) {
	t.Helper()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		test(&kit{T: t, driver: database.Driver, server: database, db: database.Open(t)})
	})
}

func (k *kit) config(group string) sqlshard.Config {
	db := k.server.Open(k.T)
	db.SetMaxOpenConns(2*shards + 2)
	return sqlshard.Config{DB: db, Group: group, Shards: shards, Key: ordering.FromMetadata("entity"), PollInterval: 20 * time.Millisecond, CloseTimeout: 5 * time.Second}
}

func (k *kit) publisher(config sqlshard.Config) *sqlshard.Publisher {
	k.Helper()
	return brokers.Open(sqlshard.NewPublisher(config, nil))(k)
}

func (k *kit) subscriber(config sqlshard.Config) *sqlshard.Subscriber {
	k.Helper()
	return brokers.Open(sqlshard.NewSubscriber(config, nil))(k)
}

func (k *kit) subscribe(group string) <-chan *message.Message {
	k.Helper()
	messages, err := k.subscriber(k.config(group)).Subscribe(k.Context(), topic)
	require.NoError(k, err)
	return messages
}

func (k *kit) count(query string, args ...any) int {
	k.Helper()
	return testdb.Count(k, k.db, k.driver.Dialect.Rebind(query), args...)
}

func (k *kit) exec(query string, args ...any) {
	k.Helper()
	testdb.Exec(k, k.db, k.driver.Dialect.Rebind(query), args...)
}

func (k *kit) receive(messages <-chan *message.Message) *message.Message {
	k.Helper()
	return brokers.Receive(k, messages)
}

// take receives and acks n messages and returns their payloads.
func (k *kit) take(messages <-chan *message.Message, n int) []string {
	k.Helper()
	return brokers.Payloads(brokers.Take(k, messages, n))
}

var event, series = brokers.Event, brokers.Series

// entities returns one for each shard.
func entities() []string {
	found := make([]string, shards)
	for i, missing := 0, shards; missing > 0; i++ {
		entity := strconv.Itoa(i)
		if shard := ordering.Shard(entity, shards); found[shard] == "" {
			found[shard] = entity
			missing--
		}
	}
	return found
}
