package amqp_test

import (
	"context"
	"testing"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/tests"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// V22, V54: see brokers.Contract.
func TestContractV22V54(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := amqpshard.Config{URLs: []string{f.url}, Key: ordering.FromMetadata("entity")}
		brokers.Contract(f.T, func(t testing.TB) message.Publisher {
			return brokers.Open(amqpshard.NewPublisher(config, nil))(t)
		}, func(t testing.TB, topic, group string) (message.Subscriber, *proxy.Proxy) {
			config := config
			config.Group = group
			broker, through := f.through(t)
			through(&config)
			subscriber, err := amqpshard.NewSubscriber(config, nil)
			require.NoError(t, err)
			t.Cleanup(func() {
				require.NoError(t, subscriber.Close())
				rabbitmq.Drop(t, f.url, topic, 8, group)
			})
			return subscriber, broker
		})
	})
}

// Watermill's own suite. Messages with the same payload are of one entity.
func TestPubSub(t *testing.T) {
	onEither(t, func(f *fixture) {
		open := func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
			config := amqpshard.Config{
				URLs: []string{f.url}, Group: group, Shards: 4, CloseTimeout: time.Second,
				Key: byPayload,
			}
			publisher, err := amqpshard.NewPublisher(config, nil)
			require.NoError(t, err)
			subscriber, err := amqpshard.NewSubscriber(config, nil)
			require.NoError(t, err)
			t.Cleanup(func() { _ = publisher.Close() }) // the suite leaves some open
			return publisher, dropping{subscriber, t, config}
		}
		runPubSubSuite(f.T, open)
	})
}

// The options are the defaults, so the test of a message's context waits for CloseTimeout.
func TestPubSubOnWatermillsConfigs(t *testing.T) {
	t.Parallel()
	const shards = 2
	type setUp struct {
		server    services.Name
		configure func(url, group string) stock.Config
	}
	setUps := map[string]setUp{
		"amqp":          {services.AMQP, plainConfig},
		"amqp4":         {services.AMQP4, func(url, group string) stock.Config { return amqpshard.ConsistentHash(url, group, shards) }},
		"amqp4 with v3": {services.AMQP4, func(url, group string) stock.Config { return convertedShards(url, group, shards) }},
	}
	if need.Long() {
		setUps["amqp with v3"] = setUp{services.AMQP, convertedConfig}
	}
	for name, on := range setUps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := services.Value(t, on.server)
			runPubSubSuite(t, func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
				config := on.configure(url, group)
				subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(t)
				return brokers.Open(amqpshard.NewWatermillPublisher(config, byPayload, nil))(t),
					dropping{subscriber, t, amqpshard.Config{URLs: []string{url}, Group: group, Shards: shards}}
			})
		})
	}
}

func byPayload(msg *message.Message) (string, error) { return "payload " + string(msg.Payload), nil }

func runPubSubSuite(t *testing.T, open tests.ConsumerGroupPubSubConstructor) {
	features := tests.Features{
		ConsumerGroups: true, Persistent: true, GuaranteedOrder: true, ForceShort: !need.Long(),
	}
	tests.TestPubSub(t, features, func(t *testing.T) (message.Publisher, message.Subscriber) { return open(t, "group") }, open)
}

// dropping is closed, and its topics deleted, when the test ends.
type dropping struct {
	initializingSubscriber
	t      *testing.T
	config amqpshard.Config
}

func (d dropping) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	d.drop(topic)
	return d.initializingSubscriber.Subscribe(ctx, topic)
}

func (d dropping) SubscribeInitialize(topic string) error {
	d.drop(topic)
	return d.initializingSubscriber.SubscribeInitialize(topic)
}

func (d dropping) drop(topic string) {
	d.t.Cleanup(func() {
		_ = d.Close()
		rabbitmq.Drop(d.t, d.config.URLs[0], topic, d.config.Shards, d.config.Group)
	})
}
