package amqp_test

import (
	"net/http"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestAnotherProgramCanDeclareTheNewQueueOnlyOfAnExclusiveConsumer(t *testing.T) {
	t.Parallel()
	const deadLetters = "x-dead-letter-exchange"
	for name, c := range map[string]struct{ consumers, producers amqp.Table }{
		"no arguments": {},
		"a dead-letter exchange": {
			amqp.Table{deadLetters: "dead", amqp.QueueTypeArg: amqp.QueueTypeClassic}, amqp.Table{deadLetters: "dead"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				declareAfterConsumer := func(isExclusive bool) error {
					f := connect(f.T, f.url)
					config := f.watermillConfig(c.consumers)
					config.Consume.Exclusive = isExclusive
					f.subscribe(f.watermillSubscriber(config))
					producer := brokers.Open(stock.NewSubscriber(f.watermillConfig(c.producers), watermill.NopLogger{}))(f)
					return producer.SubscribeInitialize(f.topic)
				}
				require.ErrorContains(f, declareAfterConsumer(false), amqp.SingleActiveConsumerArg)
				require.NoError(f, declareAfterConsumer(true))
			})
		})
	}
}

func TestExclusiveConsumersTakeTurnsOnEachQueueThatTheSubscriberCreates(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(f *fixture) *fixture{
		"a new classic queue": func(f *fixture) *fixture { return f },
		"a queue with a single active consumer": func(f *fixture) *fixture {
			f.watermillSubscriber(f.watermillConfig(nil))
			return f
		},
		"quorum queues by default": func(f *fixture) *fixture {
			f = f.newVirtualHost()
			f.manage(http.MethodPut, "vhosts/"+f.vhost(), `{"default_queue_type":"quorum"}`) // RabbitMQ 3.10 ignores it.
			return f
		},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				f = prepare(f)
				config := f.watermillConfig(nil)
				config.Consume.Exclusive = true
				first, publisher := brokers.ReadAhead(f, f.watermillSubscriber(config), f.topic, brokers.DefaultWindow), f.watermillPublisher(config)
				f.eventually(f.plainQueue(), isConsumed)
				standby := f.watermillSubscriber(config)
				second := brokers.ReadAhead(f, standby, f.topic, brokers.DefaultWindow)
				require.Eventually(f, func() bool { return standby.Ready(f.Context()) == nil }, timeout, poll)

				f.publish(publisher, brokers.Series("a", 4)...)
				first.WantPayloadsFromTo(1, 4)
				first.Stop()
				second.WantPayloadsFromTo(1, 4)
				require.Empty(f, second.Warnings())
			})
		})
	}
}
