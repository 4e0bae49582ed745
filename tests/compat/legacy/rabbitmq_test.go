package legacy_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
)

// It follows docs/operations/upgrading.md#importing-format-1, and publishes between all steps. Only the message of the overlap arrives twice.
func TestRabbitMQGroupIsReplacedWhilePublishing(t *testing.T) {
	t.Parallel()
	url, topic := testdb.Server(t, "TEST_AMQP_URL"), "legacy-"+watermill.NewShortUUID()
	t.Cleanup(func() {
		deleteOldGroup(t, url, topic+".old")
		rabbitmq.Drop(t, url, topic, 1, "new")
	})
	runOld(t, "amqp", url, topic, "2", "0")

	config := amqpshard.Config{URLs: []string{url}, Group: "new", Shards: 1}
	publisher := testdb.Must(amqpshard.NewPublisher(config, nil))(t)
	t.Cleanup(func() { assert.NoError(t, publisher.Close()) })
	require.NoError(t, publisher.Publish(topic, event("a", 3)))

	subscriber := testdb.Must(amqpshard.NewSubscriber(config, nil))(t)
	require.NoError(t, subscriber.SubscribeInitialize(topic))
	require.NoError(t, publisher.Publish(topic, event("a", 4)))

	require.Equal(t, ids("a", 1, 4), runOld(t, "amqp", url, topic, "0", "4").Values)
	require.NoError(t, publisher.Publish(topic, event("a", 5)))

	var seen recorder
	router := message.NewDefaultRouter(nil)
	router.AddConsumerHandler("stock", topic, subscriber, seen.handle)
	routers.Run(t, router)
	deleteOldGroup(t, url, topic+".old")
	require.NoError(t, publisher.Publish(topic, event("a", 6)))
	seen.await(t, "stock", ids("a", 4, 6)...)
}

func deleteOldGroup(t *testing.T, url, name string) {
	t.Helper()
	conn := testdb.Must(amqp.Dial(url))(t)
	defer func() { assert.NoError(t, conn.Close()) }()
	channel := testdb.Must(conn.Channel())(t)
	for _, suffix := range []string{"", ".000", ".000.queue", ".dead", ".unrouted", ".refused"} {
		require.NoError(t, channel.ExchangeDelete(name+suffix, false, false))
		testdb.Must(channel.QueueDelete(name+suffix, false, false, false))(t)
	}
}
