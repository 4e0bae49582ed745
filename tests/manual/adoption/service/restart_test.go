package main

import (
	"context"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// clients are those of one run of the service. Its publisher serves the poison queue too.
type clients struct {
	publisher  message.Publisher
	subscriber func(suffix string) message.Subscriber
}

func TestRestartInTheMiddleOfAFailureLosesNothing(t *testing.T) {
	t.Parallel()
	for name, broker := range map[string]func(*testing.T) (connect func() clients){
		"classic queues": onRabbitMQ("classic"), "quorum queues": onRabbitMQ("quorum"), "Kafka": onKafka,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database, connect := testdb.Create(t, testdb.PGX), broker(t)
			db, pool := database.Open(t), testdb.Must(pgxpool.New(t.Context(), database.DSN))(t)
			t.Cleanup(pool.Close)
			// The sequence counts the attempts, because a rollback does not undo it.
			testdb.Exec(t, db, `CREATE SEQUENCE attempts; CREATE TABLE audit (item text); CREATE TABLE reservations (
				item text CONSTRAINT fault CHECK (item <> '7'), attempt bigint DEFAULT nextval('attempts'))`)
			start := func() (stop func()) {
				c := connect()
				return routers.Run(t, newRouter(t.Context(), pool, c.publisher, c.subscriber, metric.NewMeterProvider()))
			}

			stop := start()
			require.NoError(t, connect().publisher.Publish("orders", newEvent(7, 1), newEvent(8, 1)))
			testdb.Await(t, db, 1, "SELECT COUNT(*) FROM attempts WHERE last_value > 1")
			stop()
			testdb.Want(t, db, 0, "SELECT COUNT(*) FROM reservations")

			testdb.Exec(t, db, "ALTER TABLE reservations DROP CONSTRAINT fault")
			stop = start()
			testdb.Await(t, db, 2, "SELECT COUNT(DISTINCT item) FROM reservations")
			testdb.Await(t, db, 2, "SELECT COUNT(DISTINCT item) FROM audit")
			stop()
			testdb.Want(t, db, 4, "SELECT (SELECT COUNT(*) FROM reservations) + (SELECT COUNT(*) FROM audit)")
		})
	}
}

// onRabbitMQ has the queues that watermill-amqp's own subscriber creates where queueType is the virtual host's default.
func onRabbitMQ(queueType string) func(*testing.T) func() clients {
	return func(t *testing.T) func() clients {
		address, logger := newVirtualHost(t, queueType), watermill.NopLogger{}
		for _, suffix := range []string{"reserve", "audit"} {
			config := amqp.NewDurablePubSubConfig(address, amqp.GenerateQueueNameTopicNameWithSuffix(suffix))
			require.NoError(t, brokers.Open(amqp.NewSubscriber(config, logger))(t).SubscribeInitialize("orders"))
		}
		return func() clients {
			config := amqp.NewDurablePubSubConfig(address, nil)
			publisher := brokers.Open(amqpshard.NewWatermillPublisher(config, partitionKey, logger))(t)
			return clients{publisher: publisher, subscriber: subscribers(address, logger)}
		}
	}
}

// newVirtualHost returns the URL of a virtual host on RabbitMQ 4 that is deleted with the test.
func newVirtualHost(t *testing.T, defaultQueueType string) string {
	address, name := testdb.Must(url.Parse(testdb.Server(t, "TEST_AMQP4_URL")))(t), "test"+watermill.NewShortUUID()
	management := testdb.Server(t, "TEST_AMQP4_MANAGEMENT_URL")
	manage := func(method, path, body string) {
		request := testdb.Must(http.NewRequestWithContext(
			context.WithoutCancel(t.Context()), method, management+"/api/"+path, strings.NewReader(body)))(t)
		request.Header.Set("Content-Type", "application/json")
		response := testdb.Must(http.DefaultClient.Do(request))(t)
		require.NoError(t, response.Body.Close())
		require.Less(t, response.StatusCode, http.StatusMultipleChoices, path)
	}
	manage(http.MethodPut, "vhosts/"+name, `{"default_queue_type":"`+defaultQueueType+`"}`)
	t.Cleanup(func() { manage(http.MethodDelete, "vhosts/"+name, "") })
	manage(http.MethodPut, "permissions/"+name+"/"+address.User.Username(), `{"configure":".*","write":".*","read":".*"}`)
	address.Path = "/" + name
	return address.String()
}

// onKafka has the clients that the page names for users of watermill-kafka.
func onKafka(t *testing.T) func() clients {
	addresses := newKafka(t)
	subscriber := func(suffix string) message.Subscriber {
		config := kafka.SubscriberConfig{
			Brokers: addresses, ConsumerGroup: "stock-" + suffix, Unmarshaler: kafka.DefaultMarshaler{},
			OverwriteSaramaConfig:  kafka.DefaultSaramaSubscriberConfig(),
			InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1},
		}
		config.OverwriteSaramaConfig.Consumer.Offsets.Initial = sarama.OffsetOldest
		return brokers.Open(kafkashard.NewWatermillSubscriber(config, kafkashard.WatermillOptions{}, nil))(t)
	}
	for _, topic := range []string{"orders", "orders.reserved"} {
		require.NoError(t, subscriber("reserve").(message.SubscribeInitializer).SubscribeInitialize(topic))
	}
	return func() clients {
		config := kafka.PublisherConfig{
			Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: kafka.DefaultSaramaSyncPublisherConfig(),
		}
		config.OverwriteSaramaConfig.Producer.RequiredAcks = sarama.WaitForAll
		publisher := brokers.Open(kafka.NewPublisher(config, nil))(t)
		return clients{publisher: publisher, subscriber: subscriber}
	}
}

// newKafka returns the addresses of an empty broker, because the service's topics have fixed names. A real one is slow
// to start, so only the long form has it.
func newKafka(t *testing.T) []string {
	if need.Long() {
		return []string{services.NewInstance(t, services.Kafka).Value()}
	}
	cluster := testdb.Must(kfake.NewCluster(kfake.NumBrokers(1)))(t)
	t.Cleanup(cluster.Close)
	return cluster.ListenAddrs()
}
