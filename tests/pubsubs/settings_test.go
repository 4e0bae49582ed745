package pubsubs_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/jetstream"
	wmnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestSettingsThatLoseMessagesAreReported(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		open   opener
		remedy string
	}{
		"jetstream": {jetStreamAutoAck, "nats.ManualAck()"},
		"queue":     {sqlQueue(0, ackDeadline), "SubscribeBatchSize"},
		"delayed":   {sqlDelayed(ackDeadline), "AckDeadline to 0"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Contains(t, startService(t, row{open: tt.open}).Log(), tt.remedy)
		})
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
		closeAtEnd(t, subscriber)
		decorated := testdb.Must(message.MessageTransformSubscriberDecorator(func(*message.Message) {})(subscriber))(t)
		assert.Equal(t, want, routerbind.Inspect(struct{ message.Subscriber }{decorated}).AckDeadline)
	}
}
