package kafkashard

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkatopic"
)

// SubscribeInitialize creates a missing topic with the config's InitializeTopicDetails, and waits for its partitions
// to serve requests. With a ReplicationFactor of -1, it is replicated as by [Subscriber.SubscribeInitialize]. It never
// changes an existing topic. It returns an error if the topic is missing and those details are nil.
func (s *WatermillSubscriber) SubscribeInitialize(topic string) error {
	return s.initialize(context.Background(), topic, false)
}

// InitializePoisonTopic is [WatermillSubscriber.SubscribeInitialize] for a poison topic, with the settings and checks of
// [Subscriber.InitializePoisonTopic]. A new topic keeps a retention from InitializeTopicDetails, but is never compacted.
// middleware.NewFailureHandling calls it.
//
// Without InitializeTopicDetails, a missing topic gets the brokers' default number of partitions. That needs Kafka 2.4.
func (s *WatermillSubscriber) InitializePoisonTopic(topic string) error {
	err := s.initialize(context.Background(), topic, true)
	if s.config.InitializeTopicDetails == nil && refusesDefaults(err) {
		return fmt.Errorf("kafkashard: topic %q: %w", topic, errNoTopicDetails)
	}
	return err
}

var errNoTopicDetails = errors.New("it does not exist: create it, or set InitializeTopicDetails")

// refusesDefaults reports whether err is how brokers before Kafka 2.4 refuse a topic without explicit numbers of
// partitions and replicas.
func refusesDefaults(err error) bool {
	return errors.Is(err, kerr.InvalidPartitions) || errors.Is(err, kerr.InvalidReplicationFactor) ||
		errors.Is(err, kerr.InvalidRequest) || errors.Is(err, sarama.ErrUnsupportedVersion)
}

// initialize creates a missing topic. It looks the topic up first, because a lookup needs fewer permissions than creation.
func (s *WatermillSubscriber) initialize(ctx context.Context, topic string, isPoison bool) error {
	if s.subscriptions.Closed() {
		return ordering.ErrClosed
	}
	client, err := sarama.NewClient(s.config.Brokers, s.adminSettings())
	if err != nil {
		return s.connectError(err)
	}
	defer func() { _ = client.Close() }()
	creator := kafkatopic.Creator{Admin: kafkatopic.Sarama{Client: client}, Seeds: clusterOf(s.config.Brokers)}

	_, err = kafkaprobe.OnSarama(ctx, func() ([]int32, error) { return client.Partitions(topic) })
	switch {
	case errors.Is(err, sarama.ErrUnknownTopicOrPartition):
		if s.config.InitializeTopicDetails == nil && !isPoison {
			return fmt.Errorf("kafkashard: topic %q: %w", topic, errNoTopicDetails)
		}
		if err := creator.Create(ctx, topic, specOf(s.config.InitializeTopicDetails), isPoison); err != nil {
			return fmt.Errorf("kafkashard: create topic %q: %w", topic, err)
		}
		awaitLeaders(ctx, client, topic)
	case errors.Is(err, sarama.ErrOutOfBrokers):
		return s.connectError(err)
	case err != nil:
		return fmt.Errorf("kafkashard: topic %q: %w", topic, err)
	}
	if !isPoison {
		return nil
	}
	numbers, _ := client.Partitions(topic) // After an error, the check of the replicas is skipped.
	hasOneReplica := func(number int32) bool {
		replicas, _ := client.Replicas(topic, number)
		return len(replicas) == 1
	}
	return s.retention.check(ctx, creator, s.logger, topic, len(client.Brokers()) > 1 && slices.ContainsFunc(numbers, hasOneReplica))
}

// adminSettings returns the settings of a client that only looks up and creates topics.
func (s *WatermillSubscriber) adminSettings() *sarama.Config {
	settings := *s.config.OverwriteSaramaConfig
	// Otherwise the lookup would make the brokers create the topic, with their default number of partitions.
	settings.Metadata.AllowAutoTopicCreation = false
	settings.Metadata.Full = false
	// Older requests reveal neither the brokers' defaults nor, on Kafka 4, a topic's settings. Sarama lowers each request
	// to what the broker supports, if it may ask for that.
	if settings.ApiVersionsRequest && !settings.Version.IsAtLeast(sarama.V2_4_0_0) {
		settings.Version = sarama.V2_4_0_0
	}
	return &settings
}

// specOf converts details, which may be nil for the brokers' defaults.
func specOf(details *sarama.TopicDetail) kafkatopic.Spec {
	details = cmp.Or(details, &sarama.TopicDetail{NumPartitions: kafkatopic.BrokersDefault, ReplicationFactor: kafkatopic.BrokersDefault})
	spec := kafkatopic.Spec{
		Partitions: details.NumPartitions, Replicas: details.ReplicationFactor, Assignment: details.ReplicaAssignment,
		Settings: map[string]string{},
	}
	for name, value := range details.ConfigEntries {
		if value != nil {
			spec.Settings[name] = *value
		}
	}
	return spec
}

// awaitLeaders is needed because creation returns before the leaders are ready, and sarama's consumers retry for less
// than a second.
func awaitLeaders(ctx context.Context, client sarama.Client, topic string) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	for waiting := true; waiting && !hasLeaders(client, topic); {
		waiting = async.Pause(ctx, 50*time.Millisecond)
	}
}

func hasLeaders(client sarama.Client, topic string) bool {
	numbers, err := client.Partitions(topic)
	for i := 0; err == nil && i < len(numbers); i++ {
		_, err = client.GetOffset(topic, numbers[i], sarama.OffsetNewest)
	}
	return err == nil
}

func (s *WatermillSubscriber) connectError(err error) error {
	return fmt.Errorf("kafkashard: connect to %s: %w", strings.Join(s.config.Brokers, ", "), err)
}
