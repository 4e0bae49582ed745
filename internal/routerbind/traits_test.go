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
			PublisherTraits{RefusesEmpty: true, Parameters: []string{"MessageGroupId", "MessageDeduplicationId"}},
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

func TestAMQPTransactionsAreReportedOnlyOnAQuorumQueue(t *testing.T) {
	t.Parallel()
	type amqpPublisher struct {
		config struct {
			Publish struct{ Transactional bool }
			Queue   struct{ Arguments map[string]any }
		}
	}
	for name, tt := range map[string]struct {
		isTransactional bool
		arguments       map[string]any
		want            []string
	}{
		"quorum queue":                  {true, map[string]any{"x-queue-type": "quorum"}, []string{warnQuorumTx}},
		"quorum queue, no transactions": {false, map[string]any{"x-queue-type": "quorum"}, nil},
		"classic queue":                 {true, map[string]any{"x-queue-type": "classic"}, nil},
		"no arguments":                  {true, nil, nil},
	} {
		var pub amqpPublisher
		pub.config.Publish.Transactional, pub.config.Queue.Arguments = tt.isTransactional, tt.arguments
		got, _ := publisherTraits(amqpModule+"/v3/pkg/amqp", reflect.ValueOf(pub))
		require.Equal(t, PublisherTraits{DropsUnrouted: true, Warnings: tt.want}, got, name)
	}
}

func TestSubscribersThatAreKnownByTheirPackageAlone(t *testing.T) {
	t.Parallel()
	traitsOf := func(path string) Traits {
		traits, _ := subscriberTraits("github.com/ThreeDotsLabs/"+path, reflect.ValueOf(struct{}{}))
		return traits
	}
	for _, path := range []string{"watermill-sqlite/wmsqlitemodernc", "watermill-sqlite/wmsqlitezombiezen"} {
		require.Equal(t, Traits{Warnings: []string{warnSQLite}}, traitsOf(path))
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
	require.Equal(t, []string{warnFanOut}, Inspect(struct{ message.Subscriber }{fan}).Warnings)
	require.Equal(t, []string{warnFanOut}, Route{Subscriber: reflect.TypeOf(fan).Elem().String()}.Warnings())
	require.Empty(t, Inspect(gochannel.NewGoChannel(gochannel.Config{}, nil)).Warnings)
}
