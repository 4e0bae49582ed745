package sqlshard_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/tests"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

func TestContractV22V54(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		brokers.Contract(k.T,
			func(testing.TB) message.Publisher { return k.publisher(k.config("")) },
			func(t testing.TB, _, group string) (server message.Subscriber, broker *proxy.Proxy) {
				through := *k
				through.server = k.server.Through(t, func(upstream string) string {
					broker = proxy.New(t, upstream)
					return broker.Address
				})
				return k.subscriber(through.config(t.Name() + "." + group)), broker
			})
	})
}

// Watermill's own suite.
func TestPubSub(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		open := func(_ *testing.T, group string) (message.Publisher, message.Subscriber) {
			config := k.config(group)
			config.Key = func(*message.Message) (string, error) { return "one", nil } // the suite's messages have no entity, and it wants them in order
			config.DB.SetMaxOpenConns(0)
			return k.publisher(config), k.subscriber(config)
		}
		tests.TestPubSub(k.T, tests.Features{
			ConsumerGroups: true, GuaranteedOrder: true, Persistent: true,
			ForceShort: !need.Long(), // its long form is thousands of commits, one after the other
		},
			func(t *testing.T) (message.Publisher, message.Subscriber) { return open(t, t.Name()) }, open)
	})
}
