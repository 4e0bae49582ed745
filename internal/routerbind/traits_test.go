package routerbind

import (
	"reflect"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
)

// These types have the fields that matter of the cloud publishers, whose SDKs only tests/broker/cloud links.
type (
	cloudPublisher struct{ config cloudConfig }
	cloudConfig    struct {
		Marshaler                                                            any
		EnableMessageOrdering, EnableMessageOrderingAutoResumePublishOnError bool
	}
	stockMarshaler struct{}
)

func TestTraitsOfCloudPublishers(t *testing.T) {
	t.Parallel()
	const google = googleModule + "/v2/pkg/googlecloud"
	for name, tt := range map[string]struct {
		path   string
		config cloudConfig
		want   PublisherTraits
	}{
		"sqs": {
			awsModule + "sqs", cloudConfig{Marshaler: stockMarshaler{}}, PublisherTraits{RefusesEmpty: true, MaxAttributes: 10},
		},
		"sns with a marshaler from another package": {
			awsModule + "sns", cloudConfig{Marshaler: &time.Time{}},
			PublisherTraits{
				RefusesEmpty: true, DiscardsExcess: true, Parameters: []string{"MessageGroupId", "MessageDeduplicationId"},
			},
		},
		"google":               {google, cloudConfig{}, PublisherTraits{}},
		"google ordering keys": {google, cloudConfig{EnableMessageOrdering: true}, PublisherTraits{Warnings: []string{warnPausedKeys}}},
		"google resumes": {
			google, cloudConfig{EnableMessageOrdering: true, EnableMessageOrderingAutoResumePublishOnError: true}, PublisherTraits{},
		},
	} {
		got, known := publisherTraits(tt.path, reflect.ValueOf(cloudPublisher{tt.config}))
		require.True(t, known, name)
		require.Equal(t, tt.want, got, name)
	}
}

func TestAMQPPublisherMustWaitForARefusal(t *testing.T) {
	t.Parallel()
	type settings struct{ ConfirmDelivery, Transactional bool }
	for name, tt := range map[string]struct {
		publish   settings
		queueType string
		want      string
	}{
		"defaults":                    {settings{}, "", lossNoConfirms},
		"confirms, quorum queue":      {settings{ConfirmDelivery: true}, "quorum", ""},
		"transactions, quorum queue":  {settings{Transactional: true}, "quorum", lossQuorumTx},
		"transactions, classic queue": {settings{Transactional: true}, "classic", ""},
		"transactions, no arguments":  {settings{Transactional: true}, "", ""},
	} {
		config := struct {
			Publish settings
			Queue   struct{ Arguments map[string]string }
		}{Publish: tt.publish}
		if tt.queueType != "" {
			config.Queue.Arguments = map[string]string{"x-queue-type": tt.queueType}
		}
		require.Equal(t, tt.want, amqpPublisherLoss(reflect.ValueOf(config)), name)
	}
}

func TestSubscribersThatAreKnownByTheirPackageAlone(t *testing.T) {
	t.Parallel()
	traitsOf := func(path string) Traits {
		traits, _ := subscriberTraits("github.com/ThreeDotsLabs/"+path, reflect.ValueOf(struct{}{}))
		return traits
	}
	for _, path := range []string{"watermill-sqlite/wmsqlitemodernc", "watermill-sqlite/wmsqlitezombiezen"} {
		require.Equal(t, Traits{Losses: []string{lossSQLite}}, traitsOf(path))
	}
	for _, path := range []string{"watermill-aws/sqs", "watermill-aws/sns"} {
		require.Empty(t, traitsOf(path).WarningsFor(0))
		require.Equal(t, []string{warnReceiveCount}, traitsOf(path).WarningsFor(time.Minute))
	}
}

func TestFanOutIsKnownByItsNameAndBehindADecorator(t *testing.T) {
	t.Parallel()
	fan, err := gochannel.NewFanOut(singleMessage{}, nil)
	require.NoError(t, err)
	require.Equal(t, []string{lossFanOut}, Inspect(struct{ message.Subscriber }{fan}).Losses)
	require.Equal(t, []string{lossFanOut}, Route{Subscriber: reflect.TypeOf(fan).Elem().String()}.Warnings())
	require.Empty(t, Inspect(gochannel.NewGoChannel(gochannel.Config{}, nil)).Losses)
}
