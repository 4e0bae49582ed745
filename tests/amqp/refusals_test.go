package amqp_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// These tests are about the settings of watermill-amqp's own clients under which a service does not start.

// runBriefly returns the error with which router refuses to start, or nil once it has run.
func (s *service) runBriefly(router *message.Router) error {
	ctx, stop := context.WithCancel(s.Context())
	defer stop()
	result := make(chan error, 1)
	go func() { result <- router.Run(ctx) }()
	select {
	case err := <-result:
		return err
	case <-router.Running():
		stop()
		return s.awaitResult(result)
	}
}

func TestClientsThatLoseMessagesAreRefusedUntilTheAdviceIsFollowed(t *testing.T) {
	t.Parallel()
	ownMarshaler := func(c *stock.Config) { c.Marshaler = amqpshard.Marshaler{} }
	confirms := func(c *stock.Config) { c.Publish.ConfirmDelivery, c.Publish.Transactional = true, false }
	for name, test := range map[string]struct {
		mistake, remedy func(*stock.Config)
		advice          string
	}{
		"no confirms": {func(c *stock.Config) { c.Publish.ConfirmDelivery = false }, confirms, "set Publish.ConfirmDelivery"},
		"transactions on a quorum queue": {
			func(c *stock.Config) {
				ownMarshaler(c)
				c.Queue.Arguments, c.Publish.ConfirmDelivery, c.Publish.Transactional = quorum(), false, true
			},
			confirms, "in place of Publish.Transactional",
		},
		"default marshaler on a quorum queue": {
			func(c *stock.Config) { c.Queue.Arguments, c.Marshaler = quorum(), stock.DefaultMarshaler{} },
			ownMarshaler, "amqpshard.Marshaler{}",
		},
		"correlating marshaler on a quorum queue": {
			func(c *stock.Config) { c.Queue.Arguments, c.Marshaler = quorum(), stock.CorrelatingMarshaler{} },
			ownMarshaler, "amqpshard.Marshaler{}",
		},
		"no requeue": {
			func(c *stock.Config) { c.Consume.NoRequeueOnNack = true },
			func(c *stock.Config) { c.Consume.NoRequeueOnNack = false }, "NoRequeueOnNack",
		},
	} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				config := s.watermillConfig(nil)
				start := func() (plain, plugin error) {
					publisher, subscriber := s.unchangedClients(config)
					_, plain = middleware.NewFailureHandling(s.store, publisher, subscriber, s.topic)
					router := s.router()
					router.AddHandler("stock", s.topic, subscriber, s.topic, publisher, message.PassthroughHandler)
					return plain, s.runBriefly(router)
				}
				test.mistake(&config)
				plain, plugin := start()
				for _, err := range []error{plain, plugin} {
					require.ErrorIs(s, err, deduplicator.ErrInvalidOption)
					require.ErrorContains(s, err, test.advice)
				}
				test.remedy(&config)
				require.NoError(s, errors.Join(start()))
			})
		})
	}
}

func TestNoRequeueOnNackIsAcceptedWithADeadLetterExchangeOrOurSubscriber(t *testing.T) {
	onService(t, func(s *service) {
		config := s.watermillConfig(nil)
		config.Consume.NoRequeueOnNack = true
		require.Empty(s, routerbind.Losses(nil, s.watermillSubscriber(config)))

		config.Queue.Arguments = amqp.Table{"x-dead-letter-exchange": "rejected"}
		require.Empty(s, routerbind.Losses(s.unchangedClients(config)))
	})
}

func TestOutboxRefusesWatermillsPublisherWithoutConfirms(t *testing.T) {
	onService(t, func(s *service) {
		config := stock.NewDurablePubSubConfig(s.url, nil)
		run := func(publisher message.Publisher) error {
			router := message.NewDefaultRouter(s.log)
			router.AddPlugin(deduplicator.NewOutbox(s.store, ordering.NewPublisher(publisher, byEntity)).Plugin)
			return s.runBriefly(router)
		}
		err := run(s.stockPublisher(config))
		require.ErrorIs(s, err, deduplicator.ErrInvalidOption)
		require.ErrorContains(s, err, "set Publish.ConfirmDelivery")
		require.NoError(s, run(s.watermillPublisher(config)))

		config.Publish.ConfirmDelivery = true
		require.NoError(s, run(s.stockPublisher(config)))
	})
}

func TestPoisonQueueThatWouldDeleteDeadLettersIsRefused(t *testing.T) {
	onService(t, func(s *service) {
		for _, test := range []struct {
			arguments amqp.Table
			refused   string
		}{
			{amqp.Table{"x-message-ttl": 600_000}, "x-message-ttl"},
			{amqp.Table{"x-message-ttl": 600_000, "x-dead-letter-exchange": "expired"}, ""},
			{amqp.Table{"x-expires": 600_000, "x-dead-letter-exchange": "expired"}, "x-expires"},
			{amqp.Table{"x-max-length": 10}, "x-max-length"},
			{amqp.Table{"x-max-length": 10, "x-overflow": "reject-publish"}, ""},
		} {
			poison := connect(s.T, s.url)
			config := poison.watermillConfig(test.arguments)
			publisher, theirs := s.unchangedClients(config)
			ours := brokers.Open(amqpshard.NewWatermillSubscriber(config, amqpshard.WatermillOptions{}, nil))(s)
			for _, subscriber := range []message.Subscriber{theirs, ours} {
				_, err := middleware.NewFailureHandling(nil, publisher, subscriber, poison.topic)
				if test.refused == "" {
					require.NoError(s, err)
				} else {
					require.ErrorContains(s, err, "the argument "+test.refused+",")
				}
			}
			_, err := middleware.NewFailureHandling(nil, poison.watermillPublisher(config), nil, poison.topic)
			require.NoError(s, err, "the user has declared the queue")
		}
	})
}

func TestDeadLettersMayExpireOnceTheAdviceIsFollowed(t *testing.T) {
	onService(t, func(s *service) {
		poison := connect(s.T, s.url)
		config := poison.watermillConfig(amqp.Table{"x-message-ttl": 600_000})
		publisher, subscriber := s.unchangedClients(config)
		_, err := middleware.NewFailureHandling(nil, publisher, subscriber, poison.topic)
		require.ErrorContains(s, err, "declare the queue yourself, and pass a nil subscriber, and amqpshard.NewWatermillPublisher")

		require.NoError(s, subscriber.SubscribeInitialize(poison.topic))
		router, orders := message.NewDefaultRouter(s.log), s.watermillConfig(nil)
		router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(
			nil, poison.watermillPublisher(config), nil, poison.topic, middleware.Logger(s.log)))(s))
		router.AddConsumerHandler("stock", s.topic, s.watermillSubscriber(orders), func(*message.Message) error {
			return middleware.Permanent(errors.New("unknown product"))
		})
		routers.Run(s, router)
		require.NoError(s, s.watermillPublisher(orders).Publish(s.topic, newMessage("a", "failed")))
		require.Equal(s, "failed", string(poison.consume(poison.plainQueue(), 1)[0].Body))
	})
}

// withoutLargeFields is a decorator that makes every message fit.
type withoutLargeFields struct{ message.Publisher }

func (p withoutLargeFields) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		delete(msg.Metadata, "large")
	}
	return p.Publisher.Publish(topic, messages...)
}

func TestOutboxStoresOnlyWhatRabbitMQCanTake(t *testing.T) {
	onService(t, func(s *service) {
		config := s.watermillConfig(nil)
		store := func(publisher message.Publisher, field string, size int) error {
			msg := newMessage("a", "")
			msg.Metadata.Set(field, strings.Repeat("x", size))
			tx := testdb.Must(s.store.DB().BeginTx(s.Context(), nil))(s)
			defer func() { require.NoError(s, tx.Rollback()) }()
			return deduplicator.NewOutbox(s.store, publisher).Publish(s.Context(), tx, s.topic, msg)
		}
		for name, publisher := range map[string]message.Publisher{
			"own":       s.publisher(s.config()),
			"wrapper":   s.watermillPublisher(config),
			"Watermill": s.stockPublisher(config),
			"keyed":     ordering.NewPublisher(s.stockPublisher(config), byEntity),
		} {
			require.NoError(s, store(publisher, "large", 120_000), name)
			require.ErrorIs(s, store(publisher, "large", 221_000), ordering.ErrInvalidMessage, name)
			require.ErrorIs(s, store(publisher, "CC", 1), ordering.ErrInvalidMessage, name)
			require.ErrorIs(s, store(publisher, strings.Repeat("n", 256), 1), ordering.ErrInvalidMessage, name)
			require.NoError(s, store(withoutLargeFields{publisher}, "large", 221_000), name)
		}

		config.Marshaler = stock.DefaultMarshaler{PostprocessPublishing: func(p amqp.Publishing) amqp.Publishing {
			p.Headers["CC"] = []any{p.Headers["CC"]}
			return p
		}}
		require.NoError(s, store(s.watermillPublisher(config), "CC", 1))
		require.NoError(s, store(s.stockPublisher(config), "CC", 1))
	})
}

func TestReturnedMessageThatRabbitMQCannotTakeFailsItsEvent(t *testing.T) {
	t.Parallel()
	// Each mode returns a function that waits until the first event has been set aside.
	for name, protect := range map[string]func(*service, *message.Router, message.Publisher) (awaitFailure func()){
		"plugin": func(s *service, router *message.Router, _ message.Publisher) func() {
			router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), middleware.AnyOrder()))
			return func() {
				testdb.Await(s, s.store.DB(), 1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'permanent' AND error LIKE '%CC%'")
			}
		},
		"middlewares": func(s *service, router *message.Router, publisher message.Publisher) func() {
			outbox, log := deduplicator.NewOutbox(s.store, publisher), middleware.Logger(s.log)
			router.AddPlugin(outbox.Plugin)
			router.AddMiddleware(
				testdb.Must(middleware.NewFailureHandling(s.store, publisherFunc(func() error { return nil }), nil, "poison", log))(s),
				testdb.Must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), middleware.Outbox(outbox), log))(s),
			)
			return func() { s.awaitLogged(s.log, "instruction to the broker") }
		},
	} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				out, config := connect(s.T, s.url), s.watermillConfig(nil)
				outputs := out.subscribe(out.watermillSubscriber(out.watermillConfig(nil)))
				router, publisher := message.NewDefaultRouter(s.log), s.watermillPublisher(config)
				awaitFailure := protect(s, router, publisher)
				router.AddHandler("stock", s.topic, s.watermillSubscriber(config), out.topic, publisher,
					func(msg *message.Message) ([]*message.Message, error) {
						output := newMessage("a", string(msg.Payload))
						if string(msg.Payload) == "0" {
							output.Metadata.Set("CC", "accounting@example.com")
						}
						return []*message.Message{output}, nil
					})
				routers.Run(s, router)
				s.publishRounds(config, workload{entities: 1, rounds: 2})
				out.ackPayloads(outputs, "1")
				awaitFailure()
			})
		})
	}
}
