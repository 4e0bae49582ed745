package kafka_test

import (
	"context"
	"net"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/tests"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// V22: an instance without a database kept its shards. V54: each broker behaved differently after Close.
func TestContractV22V54(t *testing.T) {
	t.Parallel()
	brokers.Contract(t,
		func(t testing.TB) message.Publisher { return publisher(t, config(t)) },
		func(t testing.TB, _, group string) (message.Subscriber, *proxy.Proxy) {
			config := config(t)
			config.Group = t.Name() + "." + group
			broker := proxy.New(t, config.Brokers[0])
			config.Options = append(config.Options, kgo.Dialer(func(ctx context.Context, network, _ string) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, network, broker.Address)
			}))
			return subscriber(t, config), broker
		})
}

// Watermill's own suite.
func TestPubSub(t *testing.T) {
	t.Parallel()
	open := func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
		config := config(t)
		config.Group = group
		config.Key = func(*message.Message) (string, error) { return "one", nil } // the suite's messages have no entity, and it wants them in order
		return publisher(t, config), subscriber(t, config)
	}
	tests.TestPubSub(t, tests.Features{ConsumerGroups: true, GuaranteedOrder: true, Persistent: true},
		func(t *testing.T) (message.Publisher, message.Subscriber) { return open(t, t.Name()) }, open)
}

// Watermill's own suite again, on its configs and with the default options.
func TestPubSubOnWatermillsConfigs(t *testing.T) {
	t.Parallel()
	oneEntity := func(*message.Message) (string, error) { return "one", nil }
	open := func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
		stock := stockConfigs(t, brokers.Shards)
		stock.reading.ConsumerGroup = group
		return brokers.Open(kafkashard.NewWatermillPublisher(stock.publishing, oneEntity, nil))(t), stock.subscriber(t)
	}
	features := tests.Features{
		ConsumerGroups: true, GuaranteedOrder: true, Persistent: true, ForceShort: !need.Long(),
	}
	tests.TestPubSub(t, features, func(t *testing.T) (message.Publisher, message.Subscriber) { return open(t, t.Name()) }, open)
}
