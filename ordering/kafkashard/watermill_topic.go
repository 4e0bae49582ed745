package kafkashard

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/IBM/sarama"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// initialize looks the topic up before it creates it, because that needs fewer permissions.
func (s *WatermillSubscriber) initialize(ctx context.Context, topic string) error {
	settings := *s.config.OverwriteSaramaConfig
	settings.Metadata.AllowAutoTopicCreation = false // The brokers would create it with their own number of partitions.
	settings.Metadata.Full = false
	client, err := sarama.NewClient(s.config.Brokers, &settings)
	if err != nil {
		return s.connectError(err)
	}
	defer func() { _ = client.Close() }()

	_, err = client.Partitions(topic)
	if errors.Is(err, sarama.ErrUnknownTopicOrPartition) {
		return s.create(ctx, client, topic)
	}
	if errors.Is(err, sarama.ErrOutOfBrokers) {
		return s.connectError(err)
	}
	if err != nil {
		return fmt.Errorf("kafkashard: topic %q: %w", topic, err)
	}
	return nil
}

var errNoTopicDetails = errors.New("it does not exist: create it, or set InitializeTopicDetails")

func (s *WatermillSubscriber) create(ctx context.Context, client sarama.Client, topic string) error {
	if s.config.InitializeTopicDetails == nil {
		return fmt.Errorf("kafkashard: topic %q: %w", topic, errNoTopicDetails)
	}
	admin, err := sarama.NewClusterAdminFromClient(client) // Closing the client closes it too.
	if err == nil {
		err = admin.CreateTopic(topic, s.config.InitializeTopicDetails, false)
	}
	if err != nil && !errors.Is(err, sarama.ErrTopicAlreadyExists) {
		return fmt.Errorf("kafkashard: create topic %q: %w", topic, err)
	}
	// Creation returns before the leaders are ready, and sarama's consumers retry for less than a second.
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	for waiting := true; waiting && !hasLeaders(client, topic); {
		waiting = async.Pause(ctx, 50*time.Millisecond)
	}
	return nil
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
