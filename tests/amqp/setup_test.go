// Package amqp_test runs amqpshard on real servers of RabbitMQ 3.10 and 4.0.
package amqp_test

import (
	"flag"
	"fmt"
	"net/url"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/leaks"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	timeout = time.Minute // for what must happen
	poll    = 10 * time.Millisecond
)

// TestMain runs more tests at a time than there are processors: they wait most of the time.
func TestMain(m *testing.M) {
	child.Main(runInstance)
	_ = flag.Set("test.parallel", "8")                                                              // The command line still overrides this.
	multiplier := "github.com/ThreeDotsLabs/watermill/internal/subscriber.(*multiplier).Subscribe." // of Watermill's suite
	leaks.Main(m, goleak.IgnoreAnyFunction(multiplier+"func2"), goleak.IgnoreAnyFunction(multiplier+"func3"),
		leaks.OfWatermillAMQP, leaks.OfWatermillAMQPv3, leaks.OfRefusedRouter)
}

var versions = []services.Name{services.AMQP, services.AMQP4}

// onBoth runs test on both versions, with a topic of its own.
func onBoth(t *testing.T, test func(f *fixture)) {
	t.Helper()
	onVersions(t, versions, test)
}

// onEither is onBoth for a slow test of what the clients do alike on every version. Given both servers, the short form
// takes only RabbitMQ 4, because make test has only RabbitMQ 3.
func onEither(t *testing.T, test func(f *fixture)) {
	t.Helper()
	names := versions
	if os.Getenv("TEST_AMQP4_URL") != "" {
		names = need.InTurn(slices.Index(versions, services.AMQP4), versions)
	}
	onVersions(t, names, test)
}

func onVersions(t *testing.T, names []services.Name, test func(f *fixture)) {
	t.Helper()
	t.Parallel()
	for _, name := range names {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			test(connect(t, services.Value(t, name)))
		})
	}
}

// fixture is one topic, with a connection to look behind the scenes.
type fixture struct {
	*testing.T
	url, topic string
	raw        *amqp.Connection
}

func connect(t *testing.T, url string) *fixture {
	f := &fixture{T: t, url: url, topic: "test." + watermill.NewShortUUID()}
	var err error
	f.raw, err = amqp.Dial(url)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.raw.Close() })
	return f
}

// config has two shards. What is declared with it for the topic is deleted at the end.
func (f *fixture) config(changes ...func(*amqpshard.Config)) amqpshard.Config {
	config := amqpshard.Config{URLs: []string{f.url}, Group: "group", Shards: 2, Key: ordering.FromMetadata("entity")}
	for _, change := range changes {
		change(&config)
	}
	f.Cleanup(func() { rabbitmq.Drop(f, f.url, f.topic, config.Shards, config.Group) })
	return config
}

func (f *fixture) publisher(config amqpshard.Config) *amqpshard.Publisher {
	f.Helper()
	return brokers.Open(amqpshard.NewPublisher(config, nil))(f)
}

// subscriber has the topic already.
func (f *fixture) subscriber(config amqpshard.Config) *amqpshard.Subscriber {
	f.Helper()
	subscriber := brokers.Open(amqpshard.NewSubscriber(config, nil))(f)
	require.NoError(f, subscriber.SubscribeInitialize(f.topic))
	return subscriber
}

func (f *fixture) subscribe(subscriber message.Subscriber) <-chan *message.Message {
	f.Helper()
	messages, err := subscriber.Subscribe(f.Context(), f.topic)
	require.NoError(f, err)
	return messages
}

// publish publishes until it works: for tests that break something else.
func (f *fixture) publish(publisher message.Publisher, messages ...*message.Message) {
	f.Helper()
	var err error
	require.Eventually(f, func() bool { err = publisher.Publish(f.topic, messages...); return err == nil }, timeout, poll, "%v", err)
}

func (f *fixture) receive(messages <-chan *message.Message) *message.Message {
	f.Helper()
	return brokers.Receive(f, messages)
}

// through returns a proxy before the broker, and what makes a config use it.
func (f *fixture) through(t testing.TB) (*proxy.Proxy, func(*amqpshard.Config)) {
	address, err := url.Parse(f.url)
	require.NoError(f, err)
	p := proxy.New(t, address.Host)
	address.Host = p.Address
	return p, func(config *amqpshard.Config) { config.URLs = []string{address.String()} }
}

// foreign publishes like another program, without a routing key. It waits for the confirmation: a
// quorum queue can lose what its publisher's channel has not seen stored when it closes.
func (f *fixture) foreign(publishing amqp.Publishing) {
	f.Helper()
	f.with(func(ch *amqp.Channel) {
		require.NoError(f, ch.Confirm(false))
		stored, err := ch.PublishWithDeferredConfirm(f.topic, "", true, false, publishing)
		require.NoError(f, err)
		require.True(f, stored.Wait())
	})
}

// with runs do on a channel of its own, because a refusal closes it.
func (f *fixture) with(do func(*amqp.Channel)) {
	f.Helper()
	ch, err := f.raw.Channel()
	require.NoError(f, err)
	defer ch.Close()
	do(ch)
}

func (f *fixture) queues(group string, shards int) []string {
	queues := make([]string, shards)
	for i := range queues {
		queues[i] = fmt.Sprintf("%s.%s.%03d", f.topic, group, i)
	}
	return queues
}

// deleteQueues deletes the queues once they are consumed: one that was declared just now can
// come to harm.
func (f *fixture) deleteQueues(queues ...string) {
	f.Helper()
	for _, queue := range queues {
		f.eventually(queue, isConsumed)
		f.with(func(ch *amqp.Channel) {
			_, err := ch.QueueDelete(queue, false, false, false)
			require.NoError(f, err)
		})
	}
}

func isConsumed(state amqp.Queue) bool { return state.Consumers > 0 }

func (f *fixture) eventually(queue string, is func(amqp.Queue) bool) {
	f.Helper()
	require.Eventually(f, func() (ok bool) {
		f.with(func(ch *amqp.Channel) {
			state, err := ch.QueueDeclarePassive(queue, true, false, false, false, nil)
			ok = err == nil && is(state)
		})
		return ok
	}, timeout, poll, queue)
}

// depth returns how many messages wait in the queues.
func (f *fixture) depth(queues ...string) (sum int) {
	f.Helper()
	f.with(func(ch *amqp.Channel) {
		for _, queue := range queues {
			state, err := ch.QueueDeclarePassive(queue, true, false, false, false, nil)
			require.NoError(f, err)
			sum += state.Messages
		}
	})
	return sum
}

// consume takes the next n messages of a queue.
func (f *fixture) consume(queue string, n int) []amqp.Delivery {
	f.Helper()
	var got []amqp.Delivery
	f.with(func(ch *amqp.Channel) {
		deliveries, err := ch.Consume(queue, "", true, false, false, false, nil)
		require.NoError(f, err)
		for len(got) < n {
			select {
			case delivery, ok := <-deliveries:
				require.True(f, ok)
				got = append(got, delivery)
			case <-time.After(timeout):
				require.Failf(f, "missing messages", "%d of %d in %s", len(got), n, queue)
			}
		}
	})
	return got
}

var newMessage, await = brokers.Event, brokers.Await
