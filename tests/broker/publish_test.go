package broker_test

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// onEachPublisher runs check on the publishers of broker.Open, kafkashard and sqlshard, each with a topic of one shard.
func onEachPublisher(t *testing.T, check func(t *testing.T, topic string, _ message.Publisher, _ message.Subscriber)) {
	t.Helper()
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: 1})
		publisher, subscriber := openClients(t, s, broker.Config{Group: group, Shards: 1})
		check(t, topic, publisher, subscriber)
	})
	t.Run("kafkashard", func(t *testing.T) {
		t.Parallel()
		withEachClient(t, func(t *testing.T, watermill bool) {
			topic, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
			config := kafkashard.Config{
				Brokers: strings.Split(services.Value(t, services.Kafka), ","),
				Group:   group, Shards: 1, Key: ordering.FromMetadata("entity"),
			}
			subscriber := brokers.Open(kafkashard.NewSubscriber(config, nil))(t)
			if watermill {
				stock := kafkashard.PublisherConfig(config.Brokers)
				stock.Marshaler = nil // Watermill's default.
				check(t, topic, brokers.Open(kafkashard.NewWatermillPublisher(stock, config.Key, nil))(t), subscriber)
			} else {
				check(t, topic, brokers.Open(kafkashard.NewPublisher(config, nil))(t), subscriber)
			}
		})
	})
	t.Run("sqlshard", func(t *testing.T) {
		t.Parallel()
		testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
			config := sqlshard.Config{DB: database.Open(t), Group: "ops", Shards: 1, Key: ordering.FromMetadata("entity")}
			publisher := brokers.Open(sqlshard.NewPublisher(config, nil))(t)
			check(t, "orders", publisher, brokers.Open(sqlshard.NewSubscriber(config, nil))(t))
		})
	})
}

func TestPublishLeavesNoKeyAndRefusesTooManyFields(t *testing.T) {
	onEachPublisher(t, func(t *testing.T, topic string, publisher message.Publisher, subscriber message.Subscriber) {
		messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		msg := event("", "1")
		for _, entity := range []string{"a", "b"} {
			msg = msg.Copy()
			msg.Metadata.Set("entity", entity)
			require.NoError(t, publisher.Publish(topic, msg))
			require.Equal(t, entity, receiveAndAck(t, messages).Metadata.Get(ordering.PartitionKeyMetadata))
		}

		for field := 0; len(msg.Metadata) < 8000; field++ {
			msg.Metadata.Set("_"+strconv.Itoa(field), "v")
		}
		tooMany := msg.Copy()
		tooMany.Metadata.Set("one more", "v")
		require.ErrorIs(t, publisher.Publish(topic, event("a", "unsent"), tooMany), ordering.ErrInvalidMessage)
		require.NoError(t, publisher.Publish(topic, msg))
		require.Equal(t, "v", receiveAndAck(t, messages).Metadata.Get("_7000"))
	})
}

// The first call ends while the second has found the key of their common message, and has not sent it.
func TestOverlappingPublishesOfOneMessageBothSendItsKey(t *testing.T) {
	t.Parallel()
	topic, group := newTopic(t, kafkaURL(t), topicOptions{shards: 1})
	seeds := strings.Split(services.Value(t, services.Kafka), ",")
	subscriber := brokers.Open(kafkashard.NewSubscriber(kafkashard.Config{Brokers: seeds, Group: group, Shards: 1}, nil))(t)
	messages := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)

	paused, resume := make(chan struct{}), map[string]chan struct{}{"first": make(chan struct{}), "second": make(chan struct{})}
	key := func(msg *message.Message) (string, error) {
		entity := msg.Metadata.Get("entity")
		if resume[entity] != nil {
			paused <- struct{}{}
			<-resume[entity]
		}
		return entity, nil
	}
	stock := kafkashard.PublisherConfig(seeds)
	stock.Marshaler = nil // Watermill's default.
	publisher := brokers.Open(kafkashard.NewWatermillPublisher(stock, key, nil))(t)
	common, calls, results := event("common", "1"), []string{"first", "second"}, make(chan error)
	for _, call := range calls {
		go func() { results <- publisher.Publish(topic, common, event(call, "1")) }()
		<-paused
	}
	for _, call := range calls {
		close(resume[call])
		assert.NoError(t, <-results)
	}
	for _, entity := range []string{"common", "first", "common", "second"} {
		require.Equal(t, entity, receiveAndAck(t, messages).Metadata.Get(ordering.PartitionKeyMetadata))
	}
	require.Empty(t, common.Metadata.Get(ordering.PartitionKeyMetadata))
}

// The rules of both brokers apply to the publisher of broker.Open.
func TestOutboxStoresOnlyWhatItsPublisherCanSendAndLeavesNoKey(t *testing.T) {
	t.Parallel()
	onEachBroker(t, func(t *testing.T, s server) {
		publisher, _ := openClients(t, s, broker.Config{})
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
		outbox, tx := deduplicator.NewOutbox(store, publisher), testdb.Must(store.DB().BeginTx(t.Context(), nil))(t)
		for field, size := range map[string]int{"CC": 1, "note": 221_000, "_watermill_message_uuid": 1} {
			msg := event("a", "1")
			msg.Metadata.Set(field, strings.Repeat("x", size))
			require.ErrorIs(t, outbox.Publish(t.Context(), tx, "orders", msg), ordering.ErrInvalidMessage, field)
		}
		msg := event("a", "1")
		msg.Metadata.Set("note", strings.Repeat("x", 120_000))
		require.NoError(t, outbox.Publish(t.Context(), tx, "orders", msg))
		require.NoError(t, tx.Commit())
		testdb.Want(t, store.DB(), 1, "SELECT COUNT(*) FROM output_messages WHERE entity = 'a'")
		require.Empty(t, msg.Metadata.Get(ordering.PartitionKeyMetadata))
	})
}

// The error reaches logs and dead letters.
func TestRefusalQuotesAnOrdinaryUUIDButOnlyTheStartOfAHugeOne(t *testing.T) {
	const ordinary = "0f8fad5b-d9cb-469f-a165-70867728950e"
	onEachPublisher(t, func(t *testing.T, topic string, publisher message.Publisher, _ message.Subscriber) {
		require.ErrorContains(t, publisher.Publish(topic, event("", ordinary)), ordinary)

		huge := ordinary + strings.Repeat("x", 1<<20)
		reserved := event("a", huge)
		reserved.Metadata.Set("_watermill_message_uuid", "1")
		for name, msg := range map[string]*message.Message{
			"no entity": event("", huge), "only the UUID": event("a", huge), "a reserved field": reserved,
		} {
			err := publisher.Publish(topic, msg)
			require.Error(t, err, name)
			assert.Less(t, len(err.Error()), 1000, name)
		}
	})
}

func TestPublisherSendsNothingForAHandlerThatHasWritten(t *testing.T) {
	onEachPublisher(t, func(t *testing.T, topic string, publisher message.Publisher, subscriber message.Subscriber) {
		outputs := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		store := testdb.Must(deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite)))(t)
		db := middleware.JoinDB(store.DB())
		t.Cleanup(func() { _ = db.Close() })
		testdb.Exec(t, db, "CREATE TABLE sales (n int)")
		publish := func(ctx context.Context, id string) error {
			output := event("a", id)
			output.SetContext(ctx)
			return publisher.Publish(topic, output)
		}

		// The first attempt publishes at once, and the second is that of corrected code.
		inputs, router := aheadtest.NewSingleShard(), message.NewDefaultRouter(nil)
		router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID()))(t))
		var hasTried atomic.Bool
		router.AddConsumerHandler("stock", "sales", inputs, func(msg *message.Message) error {
			ctx := msg.Context()
			_, err := db.ExecContext(ctx, "INSERT INTO sales VALUES (1)")
			if hasTried.Swap(true) {
				middleware.AfterCommit(ctx, func() { assert.NoError(t, publish(ctx, "after the commit")) })
			} else {
				assert.ErrorContains(t, publish(ctx, "before the commit"), "publish through outbox.Publisher()")
			}
			return err
		})
		routers.Run(t, router)
		inputs.Send(event("a", "1"))
		require.Equal(t, "after the commit", receiveAndAck(t, outputs).UUID)
		inputs.AwaitAcks(t)
		testdb.Want(t, store.DB(), 1, "SELECT COUNT(*) FROM sales")
	})
}
