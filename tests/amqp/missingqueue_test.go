package amqp_test

import (
	"strings"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	v3 "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard/amqpv3"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// These tests are about outputs for a queue that does not exist yet.

// billing returns a router whose handler gets the inputs, and returns an output for each, for the service's topic.
type billing func(publisher message.Publisher, inputs ...*message.Message) *message.Router

// onEachOutbox runs test with the outbox of the plugin, and with one from NewOutbox under the middlewares.
func onEachOutbox(t *testing.T, test func(s *service, routerFor billing)) {
	t.Helper()
	t.Parallel()
	for name, protected := range map[string]func(*service, message.Publisher) *message.Router{
		"plugin": func(s *service, _ message.Publisher) *message.Router { return s.router() },
		"middlewares": func(s *service, publisher message.Publisher) *message.Router {
			router, outbox := message.NewDefaultRouter(s.log), deduplicator.NewOutbox(s.store, publisher)
			router.AddPlugin(outbox.Plugin)
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(
				s.store, deduplicator.FromUUID(), middleware.Outbox(outbox), middleware.Logger(s.log)))(s))
			return router
		},
	} {
		t.Run(name, func(t *testing.T) {
			onEitherService(t, func(s *service) {
				test(s, func(publisher message.Publisher, inputs ...*message.Message) *message.Router {
					orders := brokers.Open(gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil), nil)(s)
					require.NoError(s, orders.Publish("orders", inputs...))
					router := protected(s, publisher)
					router.AddHandler("billing", "orders", orders, s.topic, publisher, invoice)
					return router
				})
			})
		})
	}
}

func invoice(*message.Message) ([]*message.Message, error) {
	return []*message.Message{newMessage("a", "invoice")}, nil
}

func workQueues(url string) (stock.Config, v3.Config) {
	two, three := stock.NewDurableQueueConfig(url), v3.NewDurableQueueConfig(url)
	two.Publish.ConfirmDelivery, three.Publish.ConfirmDelivery = true, true
	return two, three
}

func TestOutboxRefusesAPublisherThatCannotSeeAMissingWorkQueue(t *testing.T) {
	onEachOutbox(t, func(s *service, routerFor billing) {
		two, three := workQueues(s.url)
		mandatory, transactional := two, two
		mandatory.Publish.Mandatory = true // watermill-amqp ignores what the broker returns.
		transactional.Publish.ConfirmDelivery, transactional.Publish.Transactional = false, true
		const advice = "amqpshard.NewWatermillPublisher(config, key, logger), without Publish.Transactional"
		for name, test := range map[string]struct {
			publisher message.Publisher
			advice    string
		}{
			"v2":                    {s.stockPublisher(two), advice},
			"v3":                    {s.v3Publisher(three), "amqpv3.Convert(config)"},
			"decorated":             {ordering.NewPublisher(s.v3Publisher(three), byEntity), advice},
			"mandatory":             {s.stockPublisher(mandatory), advice},
			"transactional":         {s.stockPublisher(transactional), advice},
			"ours in a transaction": {s.watermillPublisher(transactional), "unset Publish.Transactional"},
		} {
			err := s.runBriefly(routerFor(test.publisher))
			require.ErrorIs(s, err, deduplicator.ErrInvalidOption, name)
			require.ErrorContains(s, err, test.advice, name)
		}
	})
}

func TestOutputWaitsForItsWorkQueueOnceTheAdviceIsFollowed(t *testing.T) {
	t.Parallel()
	for version, configure := range map[string]func(url string) stock.Config{
		"v2": stock.NewDurableQueueConfig,
		"v3": func(url string) stock.Config { return amqpv3.Convert(v3.NewDurableQueueConfig(url)) },
	} {
		t.Run(version, func(t *testing.T) {
			onEachOutbox(t, func(s *service, routerFor billing) {
				s.Cleanup(func() { s.with(func(ch *amqp.Channel) { _, _ = ch.QueueDelete(s.topic, false, false, false) }) })
				publisher := brokers.Open(amqpshard.NewWatermillPublisher(configure(s.url), deduplicator.FromUUID(), s.log))(s)
				routers.Run(s, routerFor(publisher, newMessage("a", "order")))
				s.awaitLogged(s.log, "no queue has taken the message")

				s.declareWithWatermill(stock.NewDurableQueueConfig(s.url))
				require.Equal(s, "invoice", string(s.consume(s.topic, 1)[0].Body))
				testdb.Await(s, s.store.DB(), 0, "SELECT COUNT(*) FROM output_messages")
			})
		})
	}
}

// configuredPublisher is a user's decorator that keeps the config beside the publisher.
type configuredPublisher struct {
	message.Publisher
	config stock.Config
}

func TestOutboxAcceptsPublishersWhoseOutputsNeedNoQueue(t *testing.T) {
	onEachOutbox(t, func(s *service, routerFor billing) {
		two, three := workQueues(s.url)
		changed := func(change func(*v3.Config)) message.Publisher {
			config := three
			change(&config)
			return s.v3Publisher(config)
		}
		transient := stock.NewNonDurableQueueConfig(s.url)
		transient.Publish.ConfirmDelivery = true
		for name, publisher := range map[string]message.Publisher{
			"a fanout exchange":           s.stockPublisher(s.watermillConfig(nil)),
			"a topic exchange":            s.v3Publisher(s.v3Config()),
			"queues that are not durable": s.stockPublisher(transient),
			"the advice to drop outputs":  changed(func(c *v3.Config) { c.Queue.Durable = false }),
			"ours behind a decorator":     &configuredPublisher{s.watermillPublisher(two), two},
			"an exchange that others declare": changed(func(c *v3.Config) {
				c.Exchange.GenerateName, c.TopologyBuilder = v3.GenerateExchangeNameTopicName, &existingExchanges{}
			}),
			"exchanges from a table": changed(func(c *v3.Config) {
				c.Exchange.Type, c.Exchange.Durable = amqp.ExchangeFanout, true
				c.Exchange.GenerateName = func(topic string) string { return map[string]string{s.topic: s.topic}[topic] }
			}),
			"a function that panics for other topics": changed(func(c *v3.Config) {
				c.Exchange.GenerateName = func(topic string) string { return "test." + strings.Split(topic, ".")[1] }
				c.TopologyBuilder = &existingExchanges{}
			}),
		} {
			require.NoError(s, s.runBriefly(routerFor(publisher)), name)
		}
	})
}

// existingExchanges is a builder that leaves the exchanges to an administrator.
type existingExchanges struct{ v3.DefaultTopologyBuilder }

func (*existingExchanges) ExchangeDeclare(*amqp.Channel, string, v3.Config) error { return nil }

func TestWatermillsClientsOnWorkQueuesAreAcceptedWithoutAnOutbox(t *testing.T) {
	onEitherService(t, func(s *service) {
		s.Cleanup(func() { s.with(func(ch *amqp.Channel) { _, _ = ch.QueueDelete(s.topic, false, false, false) }) })
		_, config := workQueues(s.url)
		_, err := middleware.NewFailureHandling(s.store, s.v3Publisher(config), s.v3Subscriber(config), s.topic)
		require.NoError(s, err, "it declares the poison queue before each dead letter")

		router := s.router()
		router.AddConsumerHandler("stock", s.topic, s.v3Subscriber(config), ignore)
		require.NoError(s, s.runBriefly(router))
	})
}
