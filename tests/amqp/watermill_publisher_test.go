package amqp_test

import (
	"bytes"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// proxiedPublisher returns a publisher that has published once, and the proxy before its broker.
func (f *fixture) proxiedPublisher(channels int) (*amqpshard.WatermillPublisher, *proxy.Proxy) {
	f.Helper()
	network, url := f.proxied(f)
	config := f.declareWithWatermill(f.watermillConfig(nil))
	config.Connection.AmqpURI, config.Publish.ChannelPoolSize = url, channels
	publisher := f.watermillPublisher(config)
	require.NoError(f, publisher.Publish(f.topic, newMessage("a", "first")))
	return publisher, network
}

// awaitResult returns the next result of a call that runs in another goroutine.
func (f *fixture) awaitResult(results <-chan error) error {
	f.Helper()
	select {
	case err := <-results:
		return err
	case <-time.After(timeout):
		require.FailNow(f, "the call hangs")
		return nil
	}
}

func TestWatermillPublisherKeepsItsChannelPoolWhenTheConnectionIsCut(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const callers = 4
		publisher, network := f.proxiedPublisher(1)
		network.Stall()
		results := make(chan error, callers)
		for range callers {
			go func() { results <- publisher.Publish(f.topic, newMessage("a", "cut")) }()
		}
		require.Never(f, func() bool { return len(results) > 0 }, 20*poll, poll) // Three wait for the channel.
		network.Refuse(true)
		network.Release()
		for range callers {
			require.Error(f, f.awaitResult(results))
		}
		network.Refuse(false)
		f.publish(publisher, newMessage("a", "reconnected"))
	})
}

func TestWatermillPublisherWithoutAFreeChannelAdvisesThePool(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const channels, callers = 2, 8
		network, url := f.proxied(f)
		config := f.declareWithWatermill(f.watermillConfig(nil))
		config.Connection.AmqpURI, config.Connection.AmqpConfig = url, &amqp.Config{ChannelMax: channels}
		burst := func() <-chan error {
			publisher, results := f.watermillPublisher(config), make(chan error, callers)
			network.Stall()
			for range callers {
				go func() { results <- publisher.Publish(f.topic, newMessage("a", "")) }()
			}
			return results
		}
		err := f.awaitResult(burst())
		network.Release()
		require.ErrorContains(f, err, "ChannelPoolSize")

		config.Publish.ChannelPoolSize = channels - 1
		results := burst()
		network.Release()
		for range callers {
			require.NoError(f, f.awaitResult(results))
		}
	})
}

func TestWatermillPublisherGivesUpOnABrokerThatDoesNotRead(t *testing.T) {
	t.Parallel()
	for name, channels := range map[string]int{"without a pool": 0, "with a pool": 2} {
		t.Run(name, func(t *testing.T) {
			onEither(t, func(f *fixture) {
				publisher, network := f.proxiedPublisher(channels)
				publisher.PublishTimeout = time.Second
				network.Stall() // as under a memory alarm: the broker's heartbeats still arrive
				results := make(chan error, 1)
				go func() { results <- publisher.Publish(f.topic, newMessage("a", "blocked")) }()
				var failed *ordering.PublishError
				require.ErrorAs(f, f.awaitResult(results), &failed)
				require.ErrorContains(f, failed, "not confirmed within 1s")
				network.Release()
				f.publish(publisher, newMessage("a", "reconnected"))

				network.Stall()
				go func() { results <- publisher.Close() }()
				require.NoError(f, f.awaitResult(results))
			})
		})
	}
}

// In a transaction, watermill-amqp rolls back after such an error, and then reports the success of an empty commit.
func TestWatermillPublisherRefusesAHeaderThatTheClientCannotEncode(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(nil))
		config.Publish.ConfirmDelivery, config.Publish.Transactional = false, true
		config.Marshaler = stock.DefaultMarshaler{PostprocessPublishing: func(p amqp.Publishing) amqp.Publishing {
			p.Headers["tags"] = []string{"not", "a", "list", "of", "AMQP"}
			return p
		}}
		require.ErrorIs(f, f.watermillPublisher(config).Publish(f.topic, newMessage("a", "")), ordering.ErrInvalidMessage)
	})
}

var errNoRegistry = errors.New("the registry of exchanges does not respond")

// unreliableBuilder fails without the broker having closed the channel, until it is repaired.
type unreliableBuilder struct {
	stock.DefaultTopologyBuilder
	isRepaired atomic.Bool
}

func (b *unreliableBuilder) ExchangeDeclare(ch *amqp.Channel, name string, config stock.Config) error {
	if !b.isRepaired.Load() {
		return errNoRegistry
	}
	return b.DefaultTopologyBuilder.ExchangeDeclare(ch, name, config)
}

func TestPublishFailsWhileItsTopologyBuilderDoes(t *testing.T) {
	t.Parallel()
	for name, settings := range map[string]struct {
		isTransactional bool
		poolSize        int
	}{
		"confirms":                 {},
		"transactions":             {isTransactional: true},
		"a pool with transactions": {isTransactional: true, poolSize: 1},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				config, builder := f.declareWithWatermill(f.watermillConfig(nil)), &unreliableBuilder{}
				config.TopologyBuilder, config.Publish.ChannelPoolSize = builder, settings.poolSize
				config.Publish.Transactional, config.Publish.ConfirmDelivery = settings.isTransactional, !settings.isTransactional
				publisher, first, second := f.watermillPublisher(config), newMessage("a", "1"), newMessage("a", "2")

				var failed *ordering.PublishError
				require.ErrorAs(f, publisher.Publish(f.topic, first, second), &failed)
				require.ErrorIs(f, failed, errNoRegistry)
				require.Equal(f, []string{first.UUID, second.UUID}, failed.Unsent)

				builder.isRepaired.Store(true)
				require.NoError(f, publisher.Publish(f.topic, first, second))
				require.Equal(f, 2, f.depth(f.plainQueue()))
			})
		})
	}
}

func TestTransactionThatIsCutStoresNoMessageInAQuorumQueue(t *testing.T) {
	onBoth(t, func(f *fixture) {
		network, url := f.proxied(f)
		config := f.declareWithWatermill(f.watermillConfig(quorum()))
		config.Connection.AmqpURI, config.Publish.ConfirmDelivery, config.Publish.Transactional = url, false, true
		config.Queue.Arguments = nil // The publisher is another service's, and does not know the queue's type.
		publisher := f.watermillPublisher(config)
		network.FilterRequests(func(data []byte) bool { return !bytes.Contains(data, []byte("cut here")) })
		require.Error(f, publisher.Publish(f.topic, newMessage("a", "first"), newMessage("a", "cut here")))
		f.publish(publisher, newMessage("a", "reconnected"))
		require.Equal(f, "reconnected", string(f.consume(f.plainQueue(), 1)[0].Body))
	})
}

func TestPublisherRefusesTransactionsOnlyWithQuorumQueues(t *testing.T) {
	onEither(t, func(f *fixture) {
		classic := classicConfig(f.url, 1)
		classic.Publish.Transactional, classic.Publish.ConfirmDelivery = true, false
		f.watermillPublisher(classic)
		for _, config := range []stock.Config{quorumConfig(f.url, 1), hashedConfig(f.url, 1)} {
			config.Publish.Transactional, config.Publish.ConfirmDelivery = true, false
			_, err := amqpshard.NewWatermillPublisher(config, byEntity, nil)
			require.ErrorIs(f, err, ordering.ErrInvalidOption)
			require.ErrorContains(f, err, "ConfirmDelivery in place of Transactional")

			config.Publish.Transactional, config.Publish.ConfirmDelivery = false, true
			f.watermillPublisher(config)
		}
	})
}

func TestWatermillPublisherReportsAFullQueueWithoutConfirmsInItsConfig(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := f.declareWithWatermill(f.watermillConfig(amqp.Table{"x-max-length": 1, "x-overflow": "reject-publish"}))
		config.Publish.ConfirmDelivery = false
		publisher := f.watermillPublisher(config)
		require.NoError(f, publisher.Publish(f.topic, newMessage("a", "stored")))
		require.Error(f, publisher.Publish(f.topic, newMessage("a", "refused")))
	})
}

func TestMessageThatNeedsAQueueFailsUntilThatExists(t *testing.T) {
	t.Parallel()
	toQueue := func(c *stock.Config) {
		name := c.Queue.GenerateName
		*c = stock.NewDurableQueueConfig(c.Connection.AmqpURI)
		c.Queue.GenerateName, c.Publish.GenerateRoutingKey = name, name
	}
	for name, change := range map[string]func(*stock.Config){
		"default exchange":         toQueue,
		"default exchange, pooled": func(c *stock.Config) { toQueue(c); c.Publish.ChannelPoolSize = 1 },
		"mandatory":                func(c *stock.Config) { c.Publish.Mandatory = true },
	} {
		t.Run(name, func(t *testing.T) {
			onEither(t, func(f *fixture) {
				config := f.watermillConfig(nil)
				change(&config)
				publisher, batch := f.watermillPublisher(config), []*message.Message{newMessage("a", "1"), newMessage("a", "2")}
				var failed *ordering.PublishError
				require.ErrorAs(f, publisher.Publish(f.topic, batch...), &failed)
				require.ErrorIs(f, failed, amqpshard.ErrNoGroup)
				require.Equal(f, []string{batch[0].UUID, batch[1].UUID}, append(failed.Unknown, failed.Unsent...))

				subscriber := f.watermillSubscriber(config)
				require.NoError(f, publisher.Publish(f.topic, batch...))
				f.ackPayloads(f.subscribe(subscriber), "1", "2")
			})
		})
	}
}

func TestEventNeedsNoQueueOnceThePublishersConfigSaysSo(t *testing.T) {
	onEither(t, func(f *fixture) {
		mandatory := f.watermillConfig(nil)
		mandatory.Publish.Mandatory = true
		for _, config := range []stock.Config{mandatory, stock.NewDurableQueueConfig(f.url)} {
			require.ErrorIs(f, f.watermillPublisher(config).Publish(f.topic, newMessage("a", "")), amqpshard.ErrNoGroup)
			if config.Publish.Mandatory {
				config.Publish.Mandatory = false
			} else {
				config.Queue.Durable = false
			}
			require.NoError(f, f.watermillPublisher(config).Publish(f.topic, newMessage("a", "")))
		}
	})
}

func TestReplyToATransientQueueThatIsGoneIsNoError(t *testing.T) {
	onEither(t, func(f *fixture) {
		require.NoError(f, f.watermillPublisher(stock.NewNonDurableQueueConfig(f.url)).Publish(f.topic, newMessage("a", "")))
	})
}

func TestReplyToAnAddressThatTheBrokerHasNamedNeedsNoQueue(t *testing.T) {
	onEither(t, func(f *fixture) {
		const directReplyTo = "amq.rabbitmq.reply-to"
		conn, err := amqp.Dial(f.url)
		require.NoError(f, err)
		defer func() { _ = conn.Close() }()
		ch, err := conn.Channel()
		require.NoError(f, err)
		queue, err := ch.QueueDeclare("", false, true, true, false, nil)
		require.NoError(f, err)
		requests, err := ch.Consume(queue.Name, "", true, false, false, false, nil)
		require.NoError(f, err)
		replies, err := ch.Consume(directReplyTo, "", true, false, false, false, nil)
		require.NoError(f, err)
		require.NoError(f, ch.Publish("", queue.Name, false, false, amqp.Publishing{ReplyTo: directReplyTo}))

		publisher := f.watermillPublisher(stock.NewDurableQueueConfig(f.url))
		require.NoError(f, publisher.Publish((<-requests).ReplyTo, newMessage("a", "reply")))
		require.Equal(f, "reply", string((<-replies).Body))

		// Closing the connection would delete the queue only later, and RabbitMQ 4 nacks a message that arrives meanwhile.
		_, err = ch.QueueDelete(queue.Name, false, false, false)
		require.NoError(f, err)
		require.NoError(f, publisher.Publish(queue.Name, newMessage("a", "too late")))
	})
}

// A publisher that declared the exchange again would get confirmations for messages that no queue stores.
func TestPooledPublisherFailsWhileItsExchangeIsDeleted(t *testing.T) {
	onBoth(t, func(f *fixture) {
		publisher, _ := f.proxiedPublisher(1)
		f.with(func(ch *amqp.Channel) { require.NoError(f, ch.ExchangeDelete(f.topic, false, false)) })
		for range 5 {
			require.Error(f, publisher.Publish(f.topic, newMessage("a", "no queue")))
		}
		f.declareWithWatermill(f.watermillConfig(nil))
		f.publish(publisher, newMessage("a", "bound again"))
		require.Equal(f, 2, f.depth(f.plainQueue()))
	})
}

func TestMarshalerThatIsSetAfterShardingStillSendsThePartitionKey(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := amqpshard.ConsistentHash(f.url, f.config().Group, 1)
		config.Marshaler = stock.DefaultMarshaler{PostprocessPublishing: func(p amqp.Publishing) amqp.Publishing {
			p.Headers = nil
			return p
		}}
		f.watermillSubscriber(config)
		require.NoError(f, f.watermillPublisher(config).Publish(f.topic, newMessage("order-7", "")))
		require.Equal(f, "order-7", f.consume(f.queues("group", 1)[0], 1)[0].Headers[ordering.PartitionKeyMetadata])
	})
}
