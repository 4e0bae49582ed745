package broker_test

import (
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

func quickRebalances(settings *sarama.Config) {
	settings.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond
}

// An instance cannot tell its peer from another deployment. So each reports only its own shards.
func requireSharesFollowTheGroup(s *site) {
	first := s.declare().start()
	s.awaitShards(2, first)
	second := s.start()
	s.awaitShards(1, first)
	s.awaitShards(1, second)
	if need.Long() {
		third := s.start() // One of the three stands by.
		s.awaitShards(2, first, second, third)
		require.NoError(s, third.subscriber.Close())
	}
	require.NoError(s, second.subscriber.Close())
	require.Empty(s, second.watched.Problems())
	s.awaitShards(2, first)
	s.requireNoStallOrLossReported(first, second)
}

func TestShareFallsWhileAnotherDeploymentIsInTheGroup(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, server server) {
		s := newSite(t, server)
		s.config.WatermillKafka = quickRebalances
		requireSharesFollowTheGroup(s)
	})
}

// Sarama keeps its session through a cooperative rebalance, and does not tell the handler.
func TestShareFollowsSaramasCooperativeRebalances(t *testing.T) {
	t.Parallel()
	s := newSite(t, server{url: kafkaURL(t), watermill: true})
	s.config.WatermillKafka = func(settings *sarama.Config) {
		quickRebalances(settings)
		settings.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{sarama.NewBalanceStrategyCooperativeSticky()}
	}
	requireSharesFollowTheGroup(s)
}

func TestShareFallsWhileAForeignKafkaClientIsInTheGroup(t *testing.T) {
	t.Parallel()
	onKafka(t, func(s *site) {
		s.config.WatermillKafka = quickRebalances
		in := s.declare().start()
		s.awaitShards(2, in)
		foreign := s.kafka(kgo.ConsumerGroup(s.config.Group), kgo.ConsumeTopics(s.topic), kgo.Balancers(kgo.RangeBalancer()))
		s.awaitShards(1, in)
		foreign.Close()
		s.awaitShards(2, in)
	})
}
