package pubsubs_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	wmnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

func fanOut(t *testing.T, _ ...string) contract.PubSub {
	clients := goChannel(t)
	source := testdb.Must(clients.Subscriber())(t)
	clients.Subscriber = func() (message.Subscriber, error) { return gochannel.NewFanOut(source, nil) }
	return clients
}

// kafkaWith has safe settings, until change alters the publisher's or the subscriber's.
func kafkaWith(change func(*sarama.Config, *kafka.SubscriberConfig)) contract.Opener {
	return func(t *testing.T, _ ...string) contract.PubSub {
		addresses := strings.Split(testdb.Server(t, "TEST_KAFKA_BROKERS"), ",")
		publishing := kafka.PublisherConfig{
			Brokers: addresses, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: kafka.DefaultSaramaSyncPublisherConfig(),
		}
		publishing.OverwriteSaramaConfig.Producer.RequiredAcks = sarama.WaitForAll
		subscribing := kafka.SubscriberConfig{
			Brokers: addresses, ConsumerGroup: "stock", Unmarshaler: kafka.DefaultMarshaler{},
			InitializeTopicDetails: &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1},
		}
		change(publishing.OverwriteSaramaConfig, &subscribing)
		return contract.PubSub{
			Publisher:  func() (message.Publisher, error) { return kafka.NewPublisher(publishing, nil) },
			Subscriber: func() (message.Subscriber, error) { return kafka.NewSubscriber(subscribing, nil) },
		}
	}
}

// Such a subscriber reads the whole topic after each start, so it misses nothing.
func TestKafkaWithoutAGroupIsAcceptedFromTheOldestOffset(t *testing.T) {
	t.Parallel()
	clients := kafkaWith(func(_ *sarama.Config, c *kafka.SubscriberConfig) {
		c.ConsumerGroup, c.OverwriteSaramaConfig = "", kafka.DefaultSaramaSubscriberConfig()
		c.OverwriteSaramaConfig.Consumer.Offsets.Initial = sarama.OffsetOldest
	})(t)
	publisher, subscriber := testdb.Must(clients.Publisher())(t), testdb.Must(clients.Subscriber())(t)
	contract.CloseAtEnd(t, publisher)
	contract.CloseAtEnd(t, subscriber)
	require.Empty(t, routerbind.Losses(publisher, subscriber))
}

func TestSettingsThatLoseMessagesAreRefused(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		open   contract.Opener
		remedy string
	}{
		"jetstream": {jetStreamAutoAck, "nats.ManualAck()"},
		"queue":     {sqlQueueWithBatch(defaultBatchSize, contract.AckDeadline), "SubscribeBatchSize"},
		"delayed":   {sqlDelayed(nil, noAckDeadline), "docs/brokers/other.md#watermill-sql"},
		"fan-out":   {fanOut, "its own consumer group"},

		"queue without a deadline": {sqlQueueWithBatch(defaultBatchSize, noAckDeadline), "SubscribeBatchSize"},
		"kafka without a group": {
			kafkaWith(func(_ *sarama.Config, c *kafka.SubscriberConfig) { c.ConsumerGroup = "" }), "ConsumerGroup",
		},
		"kafka without replicas": {
			kafkaWith(func(c *sarama.Config, _ *kafka.SubscriberConfig) { c.Producer.RequiredAcks = sarama.WaitForLocal }),
			"sarama.WaitForAll",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, clients := app.New(t, testdb.Create(t, testdb.SQLite)), tt.open(t, "orders", "poison")
			publisher, subscriber := testdb.Must(clients.Publisher())(t), testdb.Must(clients.Subscriber())(t)
			contract.CloseAtEnd(t, publisher)
			contract.CloseAtEnd(t, subscriber)
			_, err := middleware.NewFailureHandling(a.Store, publisher, subscriber, "poison")
			require.ErrorContains(t, err, tt.remedy)

			router := a.Router(t, a.Plugin())
			router.AddHandler("stock", "orders", subscriber, "poison", publisher, message.PassthroughHandler)
			ctx, cancel := context.WithTimeout(t.Context(), wait.Limit())
			defer cancel()
			require.ErrorContains(t, router.Run(ctx), tt.remedy)
		})
	}
}

// This is the reason for refusing a queue's batches.
func TestClosedQueueSubscriberKeepsAnUnackedMessageOnlyWithSingleRows(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		batchSize int
		next      string
	}{"single rows": {1, "unacked"}, "batches": {defaultBatchSize, "later"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			clients := sqlQueueWithBatch(tt.batchSize, noAckDeadline)(t)
			publisher := testdb.Must(clients.Publisher())(t)
			first, second := testdb.Must(clients.Subscriber())(t), testdb.Must(clients.Subscriber())(t)
			contract.CloseAtEnd(t, publisher)
			contract.CloseAtEnd(t, first)
			contract.CloseAtEnd(t, second)
			initializer, ok := first.(message.SubscribeInitializer)
			require.True(t, ok)
			require.NoError(t, initializer.SubscribeInitialize("orders"))
			event := func(id string) *message.Message { return message.NewMessage(id, []byte("{}")) }
			require.NoError(t, publisher.Publish("orders", event("acked"), event("unacked")))

			messages := testdb.Must(first.Subscribe(t.Context(), "orders"))(t)
			wait.Receive(t, "a message", messages).Ack()
			require.Equal(t, "unacked", wait.Receive(t, "a message", messages).UUID)
			require.NoError(t, first.Close())

			require.NoError(t, publisher.Publish("orders", event("later")))
			assert.Equal(t, tt.next, wait.Receive(t, "a message", testdb.Must(second.Subscribe(t.Context(), "orders"))(t)).UUID)
		})
	}
}

func TestDelayedSubscriberWithSingleRowsKeepsTheDelay(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]contract.Opener{
		"PostgreSQL": sqlDelayed(delayedSingleRows, noAckDeadline),
		"MySQL":      mysqlDelayedSingleRows,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			clients := open(t)
			publisher, subscriber := testdb.Must(clients.Publisher())(t), testdb.Must(clients.Subscriber())(t)
			contract.CloseAtEnd(t, publisher)
			contract.CloseAtEnd(t, subscriber)
			require.Empty(t, routerbind.Losses(publisher, subscriber))
			messages := testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)
			tomorrow, soon := message.NewMessage("tomorrow", []byte("{}")), message.NewMessage("soon", []byte("{}"))
			delay.Message(tomorrow, delay.For(24*time.Hour))
			delay.Message(soon, delay.For(pollInterval))
			require.NoError(t, publisher.Publish("orders", tomorrow, soon))
			assert.Equal(t, "soon", wait.Receive(t, "a message", messages).UUID)
		})
	}
}

func TestSettingsOfWatermillAMQPV3AreRead(t *testing.T) {
	t.Parallel()
	for _, isSafe := range []bool{false, true} {
		config := amqp3.NewDurableQueueConfig(testdb.Server(t, "TEST_AMQP4_URL"))
		config.Publish.ConfirmDelivery = isSafe
		config.Queue.Arguments = amqp091.Table{"x-single-active-consumer": isSafe}
		publisher := testdb.Must(amqp3.NewPublisher(config, watermill.NopLogger{}))(t)
		contract.CloseAtEnd(t, publisher)
		subscriber := testdb.Must(amqp3.NewSubscriber(config, watermill.NopLogger{}))(t)
		contract.CloseAtEnd(t, subscriber)
		assert.Equal(t, isSafe, routerbind.PublisherLoss(publisher) == "")
		assert.Equal(t, isSafe, !routerbind.Inspect(subscriber).SharedQueue)
	}
}

func TestNATSAckDeadlineIsFoundBehindDecorators(t *testing.T) {
	t.Parallel()
	url := startNATS(t)
	coreNATS := wmnats.JetStreamConfig{Disabled: true}
	for want, subscriber := range map[time.Duration]message.Subscriber{
		0:                testdb.Must(wmnats.NewSubscriber(wmnats.SubscriberConfig{URL: url, JetStream: coreNATS}, nil))(t),
		30 * time.Second: testdb.Must(wmnats.NewSubscriber(wmnats.SubscriberConfig{URL: url}, nil))(t),
		time.Minute:      testdb.Must(wmnats.NewSubscriber(wmnats.SubscriberConfig{URL: url, AckWaitTimeout: time.Minute}, nil))(t),
		time.Hour:        testdb.Must(jetstream.NewSubscriber(jetstream.SubscriberConfig{URL: url, AckWaitTimeout: time.Hour}))(t),
	} {
		contract.CloseAtEnd(t, subscriber)
		decorated := testdb.Must(message.MessageTransformSubscriberDecorator(func(*message.Message) {})(subscriber))(t)
		assert.Equal(t, want, routerbind.Inspect(struct{ message.Subscriber }{decorated}).AckDeadline)
	}
}
