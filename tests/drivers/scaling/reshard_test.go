package scaling_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// These tests follow the steps of docs/operations/resharding.md in a [shop], whose producer restarts at each step.

const oldShards, newShards = 2, 4

// clientFor returns the config of a client that declares topics for its group.
func clientFor(group string, shards int, topics ...string) broker.Config {
	config := broker.Config{Group: group, Shards: shards, Topics: map[string][]string{}}
	for _, topic := range topics {
		config.Topics[topic] = []string{group}
	}
	return config
}

func TestReshardingByANewTopicKeepsOrder(t *testing.T) {
	t.Parallel()
	onKafkaAndSQL(t, func(t *testing.T, at site, s *shop) {
		original, stopOld := s.start()
		both := release{first: original.first, topic: s.orders + ".v2", both: true}
		both.second = clientFor(s.group, newShards, both.topic)
		final := release{first: clientFor(s.group, oldShards, s.payments), second: both.second, topic: both.topic}

		at.open(both.second) // Step 1.
		s.deployProducer(original)

		s.deployProducer(both) // Step 2.

		passed := at.mark(s.orders, s.group) // Step 3.
		s.deployProducer(both)
		app.Await(t, "the group to pass the old topic's end offsets", passed)

		stopNew := s.consume(both, prompt) // Step 4.
		s.deployProducer(both)
		stopOld()

		s.deployProducer(final) // Step 5.
		stopNew()

		at.remove(s.orders) // Step 6.
		s.consume(final, prompt)
		s.deployProducer(final)
		s.finish()
		require.Zero(t, at.shards(s.orders), "the old topic is back")
		require.Equal(t, newShards, at.shards(final.topic))
	})
}

func TestReshardingWithAPauseKeepsOrder(t *testing.T) {
	t.Parallel()
	onKafkaAndSQL(t, func(t *testing.T, at site, s *shop) {
		_, stopOld := s.start()
		final := release{
			first: clientFor(s.group, oldShards, s.payments), second: clientFor(s.group, newShards, s.orders), topic: s.orders,
		}

		s.runProducers() // Step 1.

		s.ordersCatchUp.Store(true) // Step 2.
		app.Await(t, "the group to pass the end offsets", at.mark(s.orders, s.group))
		stopOld()

		at.resize(s.orders) // Step 3.

		s.consume(final, prompt) // Step 4.
		s.deployProducer(final)
		s.finish()
		require.Equal(t, newShards, at.shards(s.orders))
	})
}

// While publishers are deployed, an entity's events alternate between the topics. No time to move the handlers is right.
func TestMovingThePublishersFirstReorders(t *testing.T) {
	t.Parallel()
	id := watermill.NewShortUUID()
	topics := []string{"orders-" + id, "orders-" + id + ".v2"}
	publisher, subscriber := kafkaSite(t, "own").open(clientFor("shop-"+id, oldShards, topics...))
	for number := range 4 {
		require.NoError(t, publisher.Publish(topics[number%2], app.Event("order", number+1)))
	}
	var order []string
	for _, topic := range topics {
		for _, msg := range brokers.Take(t, testdb.Must(subscriber.Subscribe(t.Context(), topic))(t), 2) {
			order = append(order, msg.Metadata.Get("number"))
		}
	}
	require.Equal(t, []string{"1", "3", "2", "4"}, order)
}

func TestReshardingByANewGroupKeepsOrderUnderABacklog(t *testing.T) {
	t.Parallel()
	for _, server := range variants(services.AMQP4, services.AMQP) {
		for _, clients := range variants("own", "watermill") {
			eachProtection(t, string(server)+"/"+clients, append(variants(readme, plain), plugin), func(t *testing.T, p protection) {
				moveToNewGroup(t, services.Value(t, server), clients, p)
			})
		}
	}
}

func moveToNewGroup(t *testing.T, url, clients string, p protection) {
	s := newShop(t, testdb.Create(t, testdb.PGX), byURL(t, url, clients), p)
	t.Cleanup(func() {
		rabbitmq.Drop(t, url, s.orders, newShards, "new")
		rabbitmq.Drop(t, url, s.orders, oldShards, s.group, "third")
		rabbitmq.Drop(t, url, s.payments, oldShards, s.group)
		rabbitmq.Drop(t, url, s.poisonTopic(), oldShards, s.group)
	})
	channel := testdb.Must(brokers.Open(amqp.Dial(url))(t).Channel())(t)
	queue := func(group string, shard int) string { return fmt.Sprintf("%s.%s.%03d", s.orders, group, shard) }
	ready := func(group string, shard int) int {
		return testdb.Must(channel.QueueDeclarePassive(queue(group, shard), true, false, false, false, nil))(t).Messages
	}
	original, stopOld := s.start()
	moved := release{first: original.first, second: clientFor("new", newShards, s.orders), topic: s.orders}
	final := moved
	final.first = clientFor(s.group, oldShards, s.payments)

	s.open(moved.second) // Step 1.
	unacked, copies := ownPrefetch, func(shard int) int { return ready("new", shard) + ready("new", shard+oldShards) }
	if clients == "watermill" {
		s.open(clientFor("third", oldShards, s.orders))
		unacked, copies = prefetch.Window, func(shard int) int { return ready("third", shard) }
	}
	s.deployProducer(original)

	if p == readme { // Step 2. Under Concurrency, the old queues must have been empty.
		s.drainOrders()
	}
	for shard := range oldShards { // Unlike rabbitmqctl, AMQP does not count the unacked messages.
		app.Await(t, "the old queue to be no longer than its new ones", func() bool {
			return copies(shard) >= ready(s.group, shard)+unacked
		})
	}

	stopNew := s.consume(moved, prompt) // Step 3.
	s.deployProducer(original)
	stopOld()

	s.deployProducer(release{first: final.first}) // Step 4.
	stopNew()

	for _, group := range []string{s.group, "third"} { // Step 5.
		name := s.orders + "." + group
		for _, exchange := range []string{name, fmt.Sprint(name, ".unrouted.", oldShards), name + ".unrouted.m"} {
			require.NoError(t, channel.ExchangeDelete(exchange, false, false))
		}
		for _, queue := range []string{queue(group, 0), queue(group, 1), name + ".unrouted"} {
			deleteQueue(t, url, queue)
		}
	}
	s.consume(final, prompt)
	s.deployProducer(release{first: final.first})
	s.finish()
	_, err := channel.QueueDeclarePassive(queue(s.group, 0), true, false, false, false, nil)
	require.ErrorContains(t, err, "NOT_FOUND", "the old group is back")
}

// deleteQueue retries, because a busy RabbitMQ 4 can answer by closing the connection.
func deleteQueue(t *testing.T, url, name string) {
	app.Await(t, "the deletion of "+name, func() bool {
		connection := testdb.Must(amqp.Dial(url))(t)
		defer func() { _ = connection.Close() }()
		_, err := testdb.Must(connection.Channel())(t).QueueDelete(name, false, false, false)
		return err == nil
	})
}
