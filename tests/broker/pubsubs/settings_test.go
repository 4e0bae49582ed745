package pubsubs_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	amqp3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	wmnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

func TestSettingsThatLoseMessagesAreReported(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		open   contract.Opener
		remedy string
	}{
		"jetstream": {jetStreamAutoAck, "nats.ManualAck()"},
		"queue":     {sqlQueueWithBatch(defaultBatchSize, contract.AckDeadline), "SubscribeBatchSize"},
		"delayed":   {sqlDelayed(contract.AckDeadline), "AckDeadline to 0"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Contains(t, contract.Start(t, contract.Row{Open: tt.open}).Log(), tt.remedy)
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
		assert.Equal(t, isSafe, len(routerbind.PublisherWarnings(publisher)) == 0)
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
