//go:build unix

package broker_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"log"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

func TestMain(m *testing.M) {
	child.Main(func(settings []byte, _ func(string)) error {
		var s feeService
		if err := json.Unmarshal(settings, &s); err != nil {
			return err
		}
		return s.run(context.Background())
	})
	m.Run()
}

// feeService is a process with a new handler, which charges a fee for each transfer since Start.
type feeService struct {
	URL, Topic, Group, DSN string
	Watermill              bool
	Start                  time.Time
	NeverAcks              bool // It hangs after committing a fee.
}

const feeShards = 2

func (s feeService) run(ctx context.Context) error {
	db, err := sql.Open("pgx", s.DSN)
	if err != nil {
		return err
	}
	store, err := deduplicator.Open(ctx, db)
	if err != nil {
		return err
	}
	deduplication, err := middleware.NewDeduplication(store, deduplicator.FromUUID())
	if err != nil {
		return err
	}
	const session = 6 * time.Second // the least that Kafka takes
	_, subscriber, err := broker.Open(s.URL, broker.Config{
		Group: "transfers", Shards: feeShards, WatermillClients: s.Watermill,
		Kafka:          func(c *kafkashard.Config) { c.Options = append(c.Options, kgo.SessionTimeout(session)) },
		WatermillKafka: func(c *sarama.Config) { quickRebalances(c); c.Consumer.Group.Session.Timeout = session },
	}, nil)
	if err != nil {
		return err
	}
	fees, err := subscriber.ForGroupStartingAt(s.Group, s.Start)
	if err != nil {
		return err
	}
	router := message.NewDefaultRouter(watermill.NopLogger{})
	if s.NeverAcks {
		router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				_, _ = next(msg)
				select {}
			}
		})
	}
	router.AddMiddleware(deduplication)
	router.AddConsumerHandler("fees", s.Topic, fees, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO fees VALUES ($1)", msg.UUID)
		return err
	})
	go func() {
		for fees.Ready(ctx) != nil {
			time.Sleep(50 * time.Millisecond)
		}
		if _, err := db.ExecContext(ctx, "INSERT INTO ready DEFAULT VALUES"); err != nil {
			log.Fatal(err)
		}
	}()
	return router.Run(ctx)
}

func (s feeService) startTwoInstances(t *testing.T) (kill func()) {
	first, second := child.Spawn(t, s), child.Spawn(t, s)
	kill = func() {
		first.Kill()
		second.Kill()
	}
	t.Cleanup(func() {
		kill()
		t.Log(first.Stderr(), second.Stderr())
	})
	return kill
}

// transfers returns n events of 20 entities, whose UUIDs begin with prefix.
func transfers(prefix string, n int) (events []*message.Message) {
	for i := range n {
		events = append(events, event(strconv.Itoa(i%20), prefix+strconv.Itoa(i)))
	}
	return events
}

// nextMillisecond returns a time after the timestamps of all records so far, once it has passed.
func nextMillisecond() time.Time {
	next := time.Now().Truncate(time.Millisecond).Add(time.Millisecond)
	time.Sleep(time.Until(next) + time.Millisecond)
	return next
}

func TestGroupThatStartsAtNewEventsGetsOnlyThoseAndEachOnceAfterAKill(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: feeShards})
		publisher, _ := openClients(t, s, broker.Config{Shards: feeShards, Topics: map[string][]string{topic: {}}})
		database := testdb.Create(t, testdb.PGX)
		db := database.Open(t)
		testdb.Exec(t, db, "CREATE TABLE fees (transfer text); CREATE TABLE ready ()")
		require.NoError(t, publisher.Publish(topic, transfers("old", 200)...))

		service := feeService{
			URL: s.url, Topic: topic, Group: group, DSN: database.DSN, Watermill: s.watermill,
			Start: nextMillisecond(), NeverAcks: true,
		}
		kill := service.startTwoInstances(t)
		testdb.Await(t, db, 2, "SELECT COUNT(*) FROM ready")
		later := transfers("new", 200)
		require.NoError(t, publisher.Publish(topic, later[:100]...))
		wait.Until(t, "a fee without an ack", func() bool { return testdb.Count(t, db, "SELECT COUNT(*) FROM fees") > 0 })
		kill()

		require.NoError(t, publisher.Publish(topic, later[100:]...))
		service.NeverAcks = false
		service.startTwoInstances(t)
		testdb.Await(t, db, 200, "SELECT COUNT(DISTINCT transfer) FROM fees WHERE transfer LIKE 'new%'")
		testdb.Want(t, db, 200, "SELECT COUNT(*) FROM fees")
	})
}

func TestSecondHandlerThatFollowsTheRefusalsAdviceGetsNoPastEvent(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		topic, first := newTopic(t, s.url, topicOptions{shards: 1})
		second := strings.ReplaceAll(first, ".", "-")
		if !strings.HasPrefix(s.url, "kafka") {
			t.Cleanup(func() { rabbitmq.Drop(t, s.url, topic, 1, second) })
		}
		publisher, subscriber := openClients(t, s, broker.Config{Group: first, Shards: 1})
		existing := testdb.Must(subscriber.Subscribe(t.Context(), topic))(t)
		require.NoError(t, publisher.Publish(topic, event("a", "old")))
		require.Equal(t, "old", receiveAndAck(t, existing).UUID)

		_, err := subscriber.Subscribe(t.Context(), topic)
		require.ErrorIs(t, err, ordering.ErrSubscribed)
		require.ErrorContains(t, err, "or ForGroupStartingAt if the new handler must not run on past events")
		added := testdb.Must(testdb.Must(subscriber.ForGroupStartingAt(second, nextMillisecond()))(t).Subscribe(t.Context(), topic))(t)
		require.NoError(t, publisher.Publish(topic, event("a", "new")))
		require.Equal(t, "new", receiveAndAck(t, added).UUID)
		require.Equal(t, "new", receiveAndAck(t, existing).UUID)
	})
}

func TestStartedGroupKeepsItsBacklogUnderALaterStart(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		topic, group := newTopic(t, s.url, topicOptions{shards: 1})
		publisher, subscriber := openClients(t, s, broker.Config{Group: group, Shards: 1})
		before := testdb.Must(subscriber.ForGroupStartingAt(group, nextMillisecond()))(t)
		testdb.Must(before.Subscribe(t.Context(), topic))(t)
		wait.Until(t, "the group to start", func() bool { return before.Ready(t.Context()) == nil })
		require.NoError(t, before.Close())
		require.NoError(t, publisher.Publish(topic, event("a", "backlog")))

		after := testdb.Must(subscriber.ForGroupStartingAt(group, nextMillisecond()))(t)
		require.Equal(t, "backlog", receiveAndAck(t, testdb.Must(after.Subscribe(t.Context(), topic))(t)).UUID)
	})
}

func TestGroupThatStartsOnKafkasPoisonTopicLeavesEarlierDeadLettersToTheRepair(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		s := server{url: kafkaURL(t), watermill: watermill}
		topic, group := newTopic(t, s.url, topicOptions{})
		config := broker.Config{Group: group, Shards: 1}
		publisher, subscriber := openClients(t, s, config)
		require.NoError(t, subscriber.InitializePoisonTopic(topic))
		require.NoError(t, publisher.Publish(topic, deadLetter("earlier", "failed")))
		alerts := testdb.Must(subscriber.ForGroupStartingAt(group, nextMillisecond()))(t)
		letters := testdb.Must(alerts.Subscribe(t.Context(), topic))(t)
		require.NoError(t, publisher.Publish(topic, deadLetter("later", "failed")))
		require.Equal(t, "later", receiveAndAck(t, letters).UUID)
		require.NoError(t, alerts.Close())

		config.WatermillClients = watermill
		var listed []string
		for letter, err := range testdb.Must(broker.NewPoisonQueue(s.url, config, topic, broker.PoisonOptions{}))(t).List(t.Context(), nil) {
			require.NoError(t, err)
			listed = append(listed, letter.Message.UUID)
		}
		require.Equal(t, []string{"earlier", "later"}, listed)
	})
}
