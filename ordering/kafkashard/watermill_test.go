package kafkashard_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

func requireInvalidOption(t *testing.T, err error, naming string) {
	t.Helper()
	if !errors.Is(err, ordering.ErrInvalidOption) || !strings.Contains(err.Error(), naming) {
		t.Errorf("got %v, want an ErrInvalidOption that names %q", err, naming)
	}
}

func TestWatermillSubscriberRefusesAnInvalidSetUp(t *testing.T) {
	t.Parallel()
	type (
		config  = kafka.SubscriberConfig
		options = kafkashard.WatermillOptions
	)
	for naming, change := range map[string]func(*config, *options){
		"ConsumerGroup":     func(c *config, _ *options) { c.ConsumerGroup = "" },
		"brokers":           func(c *config, _ *options) { c.Brokers = nil },
		"Fetch.Min":         func(c *config, _ *options) { c.OverwriteSaramaConfig.Consumer.Fetch.Min = 0 },
		"PrefetchBytes":     func(_ *config, o *options) { o.PrefetchBytes = -1 },
		"HandlerTimeout is": func(_ *config, o *options) { o.HandlerTimeout = -time.Second },
		"CloseTimeout is":   func(_ *config, o *options) { o.CloseTimeout = -time.Second },
	} {
		c, o := kafkashard.SubscriberConfig([]string{"unused.invalid:9092"}, "shop"), options{}
		change(&c, &o)
		_, err := kafkashard.NewWatermillSubscriber(c, o, nil)
		requireInvalidOption(t, err, naming)
	}
}

func TestWatermillPublisherRefusesAnInvalidSetUp(t *testing.T) {
	t.Parallel()
	_, err := kafkashard.NewWatermillPublisher(kafka.PublisherConfig{Marshaler: kafka.DefaultMarshaler{}}, nil, nil)
	requireInvalidOption(t, err, "brokers")

	settings := sarama.NewConfig()
	settings.Producer.Partitioner = nil
	_, err = kafkashard.NewWatermillPublisher(kafka.PublisherConfig{OverwriteSaramaConfig: settings}, nil, nil)
	requireInvalidOption(t, err, "Producer.Partitioner")
}
