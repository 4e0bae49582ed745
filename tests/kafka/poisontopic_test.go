package kafka_test

import (
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// These tests are about poison topics of which a service cannot be sure that they keep their dead letters.

func (s *newService) onFakeBroker() *kfake.Cluster {
	cluster := fake(s.T)
	s.addresses = cluster.ListenAddrs()
	return cluster
}

// inheritRetention reports the brokers' retention for every topic, until one is altered. Kfake's topics inherit nothing.
func inheritRetention(cluster *kfake.Cluster, milliseconds string) {
	var isAltered atomic.Bool
	cluster.ControlKey(kmsg.IncrementalAlterConfigs.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		isAltered.Store(true)
		return nil, nil, false
	})
	cluster.ControlKey(kmsg.DescribeConfigs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		if isAltered.Load() {
			return nil, nil, false
		}
		asked := r.(*kmsg.DescribeConfigsRequest).Resources[0]
		return &kmsg.DescribeConfigsResponse{Version: r.GetVersion(), Resources: []kmsg.DescribeConfigsResponseResource{{
			ResourceType: asked.ResourceType, ResourceName: asked.ResourceName,
			Configs: []kmsg.DescribeConfigsResponseResourceConfig{
				{Name: "retention.ms", Value: &milliseconds, Source: kmsg.ConfigSourceStaticBrokerConfig},
			},
		}}}, nil, true
	})
}

func TestPoisonTopicThatInheritsADayIsRefusedUntilTheAdviceIsFollowed(t *testing.T) {
	withNewServices(t, func(s *newService) {
		inheritRetention(s.onFakeBroker(), "86400000")
		s.createPoisonTopic(nil)
		refusal := s.start()
		require.ErrorIs(s, refusal, ordering.ErrInvalidOption)
		require.ErrorContains(s, refusal, "after 24h")
		s.follow(refusal)
		require.NoError(s, s.start())
	})
}

func TestPoisonTopicMayInheritAnUnlimitedRetention(t *testing.T) {
	withNewServices(t, func(s *newService) {
		inheritRetention(s.onFakeBroker(), "-1")
		s.createPoisonTopic(nil)
		require.NoError(s, s.start())
		require.Empty(s, s.warnings())
	})
}

func denyDescribing(cluster *kfake.Cluster) (grant func()) {
	return cluster.Fault(kfake.Fault{Keys: list(kmsg.DescribeConfigs), Err: kerr.TopicAuthorizationFailed, Count: -1}).Remove
}

func TestPoisonTopicWithHiddenSettingsIsRefusedUntilThePermissionIsGranted(t *testing.T) {
	withNewServices(t, func(s *newService) {
		grant := denyDescribing(s.onFakeBroker())
		s.createPoisonTopic(map[string]*string{"retention.ms": new("-1")})
		refusal := s.start()
		require.ErrorIs(s, refusal, ordering.ErrInvalidOption)
		require.ErrorContains(s, refusal, "grant the service DescribeConfigs")
		grant()
		require.NoError(s, s.start())
	})
}

func TestServiceThatCreatesAPoisonTopicWithHiddenSettingsStartsOnce(t *testing.T) {
	withNewServices(t, func(s *newService) {
		grant := denyDescribing(s.onFakeBroker())
		require.NoError(s, s.start())
		require.Contains(s, s.warnings(), "the next start fails: grant the service DescribeConfigs")
		s.inAnotherProcess()
		require.ErrorIs(s, s.start(), ordering.ErrInvalidOption)
		grant()
		s.wantSetting(s.poison, "retention.ms", "-1")
	})
}

func TestHiddenPoisonTopicThatConfigTopicsCreatesIsRefused(t *testing.T) {
	withNewServices(t, func(s *newService) {
		denyDescribing(s.onFakeBroker())
		s.config.Topics[s.poison] = []string{"stock"}
		require.ErrorIs(s, s.start(), ordering.ErrInvalidOption)
	})
}

func TestServiceStartsAfterABrokerHasFailedToDescribeItsPoisonTopic(t *testing.T) {
	withNewServices(t, func(s *newService) {
		cluster := s.onFakeBroker()
		s.createPoisonTopic(map[string]*string{"retention.ms": new("-1")})
		fault := cluster.Fault(kfake.Fault{Keys: list(kmsg.DescribeConfigs), Err: kerr.RequestTimedOut, Count: 3})
		require.NoError(s, s.start())
		require.Equal(s, 3, fault.Hits())
	})
}

func TestBrokerThatKeepsFailingToDescribeAPoisonTopicIsNoInvalidOption(t *testing.T) {
	t.Parallel()
	s := newServiceOf(t, franz)
	s.onFakeBroker().Fault(kfake.Fault{Keys: list(kmsg.DescribeConfigs), Err: kerr.RequestTimedOut, Count: -1})
	err := s.start()
	require.ErrorIs(t, err, kerr.RequestTimedOut)
	require.NotErrorIs(t, err, ordering.ErrInvalidOption)
}

// initializingDecorator passes SubscribeInitialize on, but not InitializePoisonTopic.
type initializingDecorator struct {
	message.Subscriber
	message.SubscribeInitializer
}

func TestSubscriberThatWouldCreateAnExpiringPoisonTopicIsRefusedUntilTheAdviceIsFollowed(t *testing.T) {
	t.Parallel()
	s, topic := newServiceOf(t, franz), stockConfigs(t, 1)
	s.onRealBroker()
	pub, own := openBroker(t, s.addresses, s.config, nil)
	start := func(subscriber message.Subscriber) error {
		_, err := middleware.NewFailureHandling(nil, pub, subscriber, s.poison)
		return err
	}
	stockWith := func(settings map[string]*string) message.Subscriber {
		config := stockConfigs(t, 1).reading
		config.InitializeTopicDetails.ConfigEntries = settings
		return brokers.Open(kafka.NewSubscriber(config, nil))(t)
	}
	for name, subscriber := range map[string]message.Subscriber{
		"watermill-kafka's": stockWith(nil),
		"compacting":        stockWith(map[string]*string{"retention.ms": new("-1"), "cleanup.policy": new("compact")}),
		"decorated":         initializingDecorator{own, own},
	} {
		err := start(subscriber)
		require.ErrorIs(t, err, deduplicator.ErrInvalidOption, name)
		require.ErrorContains(t, err, "pass kafkashard.NewWatermillSubscriber", name)
	}
	require.NoError(t, start(topic.subscriber(t)))
	s.wantSetting(s.poison, "retention.ms", "-1")
	require.NoError(t, start(nil))
}

func TestWatermillsSubscriberMayCreateAPoisonTopicWithARetention(t *testing.T) {
	t.Parallel()
	s, topic := newServiceOf(t, onSarama), stockConfigs(t, 1)
	s.onRealBroker()
	topic.reading.InitializeTopicDetails.ConfigEntries = map[string]*string{"retention.ms": new("86400000")}
	topic.reading.DoNotWaitForTopicCreation = true // It would describe all topics of the shared broker.
	_, err := middleware.NewFailureHandling(nil, topic.publisher(t), brokers.Open(kafka.NewSubscriber(topic.reading, nil))(t), s.poison)
	require.NoError(t, err)
	s.wantSetting(s.poison, "retention.ms", "86400000")
}
