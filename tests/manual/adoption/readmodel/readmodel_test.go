// Package readmodel_test follows docs/guides/read-models.md.
package readmodel_test

import (
	"database/sql"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

const (
	retention = 7 * 24 * time.Hour
	accounts  = 5
)

var account = ordering.FromMetadata("account")

type bank struct {
	*testing.T
	db        *sql.DB
	brokers   []string
	topic     string
	publisher message.Publisher
	hasPlugin bool
}

// deposit publishes the events with these numbers, as of some time ago. Each account gets its numbers in order.
func (b *bank) deposit(from, to int, age time.Duration) {
	b.Helper()
	var events []*message.Message
	for number := from; number <= to; number++ {
		for a := range accounts {
			event := message.NewMessage(fmt.Sprint(a, "-", number), []byte(strconv.Itoa(number)))
			event.Metadata.Set("account", strconv.Itoa(a))
			event.Metadata.Set(ordering.PublishedAtMetadata, time.Now().Add(-age).Format(time.RFC3339))
			events = append(events, event)
		}
	}
	testdb.NoError(b, b.publisher.Publish(b.topic, events...))
}

// project starts a version of the read model: a handler, a consumer group and a table, which all have its name.
func (b *bank) project(name string, firstStart time.Time) (stop func()) {
	b.Helper()
	testdb.Exec(b, b.db, "CREATE TABLE "+name+" (account text PRIMARY KEY, deposits text NOT NULL)")
	store := testdb.Must(deduplicator.Open(b.Context(), b.db, deduplicator.Retention(retention), deduplicator.ReadHistory(name, firstStart)))(b)
	subscriber := testdb.Must(kafkashard.NewSubscriber(kafkashard.Config{Brokers: b.brokers, Shards: 2, Group: b.topic + name}, nil))(b)
	router := testdb.Must(message.NewRouter(message.RouterConfig{}, logs.ToTest(b)))(b)
	if b.hasPlugin {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.KeepOrder(account), middleware.Groups(100)))
	} else {
		router.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(store, b.publisher, subscriber, b.topic+".poison"))(b),
			testdb.Must(middleware.NewPartitioning(account, middleware.Concurrency(4)))(b),
			testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID()))(b),
		)
		router.AddPlugin(middleware.DeleteOldKeys(store))
	}
	router.AddConsumerHandler(name, b.topic, subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO "+name+" AS m VALUES ($1, $2)"+
			" ON CONFLICT (account) DO UPDATE SET deposits = m.deposits || excluded.deposits", msg.Metadata.Get("account"), string(msg.Payload))
		return err
	})
	return routers.Run(b, router)
}

func (b *bank) await(name, deposits string) {
	b.Helper()
	testdb.Await(b, b.db, accounts, "SELECT COUNT(*) FROM "+name+" WHERE deposits = '"+deposits+"'")
}

func TestReadModelIsBuiltAndRebuiltFromHistoryUnderRetention(t *testing.T) {
	t.Parallel()
	for mode, hasPlugin := range map[string]bool{"middlewares": false, "plugin": true} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			buildAndRebuild(t, hasPlugin)
		})
	}
}

func buildAndRebuild(t *testing.T, hasPlugin bool) {
	database := testdb.Create(t, testdb.PGX)
	b := &bank{T: t, db: database.Open(t), brokers: strings.Split(testdb.Server(t, "TEST_KAFKA_BROKERS"), ","), topic: database.Name}
	publisher := testdb.Must(kafkashard.NewPublisher(kafkashard.Config{Brokers: b.brokers, Shards: 2}, nil))(t)
	t.Cleanup(func() { _ = publisher.Close() })
	b.publisher, b.hasPlugin = ordering.NewPublisher(publisher, account), hasPlugin
	b.deposit(1, 4, 4*retention)
	b.deposit(3, 4, 4*retention) // The history has duplicates.
	b.deposit(5, 6, time.Minute)

	stopFirst := b.project("balances_v1", time.Now())
	b.await("balances_v1", "123456")

	b.project("balances_v2", time.Now()) // The first version serves reads meanwhile.
	b.deposit(7, 7, 0)
	b.await("balances_v1", "1234567")
	b.await("balances_v2", "1234567")

	stopFirst()
	b.deposit(8, 8, 0)
	b.await("balances_v2", "12345678")
	testdb.Want(t, b.db, 0, "SELECT COUNT(*) FROM held_messages")
}
