package amqp_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/sony/gobreaker"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// deadLetter returns one whose reason exceeds a frame.
func deadLetter() *message.Message {
	msg := newMessage("a", "dead")
	msg.Metadata.Set(watermillmw.ReasonForPoisonedKey, strings.Repeat("é", 70_000))
	return msg
}

func TestDeadLetterFailsUntilAQueueHasIt(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*stock.Config){
		"confirms":      func(*stock.Config) {},
		"no confirms":   func(c *stock.Config) { c.Publish.ConfirmDelivery = false },
		"pooled":        func(c *stock.Config) { c.Publish.ChannelPoolSize = 1 },
		"transactional": func(c *stock.Config) { c.Publish.ConfirmDelivery, c.Publish.Transactional = false, true },
		"shards":        func(c *stock.Config) { *c = amqpshard.WithConsistentHash(*c, "group", 1) },
		"default exchange": func(c *stock.Config) {
			name := c.Queue.GenerateName
			*c = stock.NewDurableQueueConfig(c.Connection.AmqpURI)
			c.Queue.GenerateName, c.Publish.GenerateRoutingKey = name, name
			c.Publish.Transactional = true // Otherwise every message needs a queue.
		},
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				config := f.watermillConfig(nil)
				change(&config)
				publisher := f.watermillPublisher(config)
				require.ErrorIs(f, publisher.Publish(f.topic, deadLetter()), amqpshard.ErrNoGroup)
				require.NoError(f, publisher.Publish(f.topic, newMessage("a", "unread")))
				batch := []*message.Message{newMessage("a", "1"), deadLetter(), newMessage("a", "2")}
				require.ErrorContains(f, publisher.Publish(f.topic, batch...), "SubscribeInitialize")

				subscriber := f.watermillSubscriber(config)
				require.NoError(f, publisher.Publish(f.topic, batch...))
				f.ackPayloads(f.subscribe(subscriber), "1", "dead", "2")
			})
		})
	}
}

// The publisher's config need not describe the poison queue, and an AMQP transaction hides a quorum queue's refusal.
func TestDeadLetterOfATransactionalPublisherFailsWhileItsQuorumQueueIsFull(t *testing.T) {
	onBoth(t, func(f *fixture) {
		f.watermillSubscriber(f.watermillConfig(amqp.Table{
			amqp.QueueTypeArg: amqp.QueueTypeQuorum, amqp.QueueMaxLenArg: 1, amqp.QueueOverflowArg: amqp.QueueOverflowRejectPublish,
		}))
		config := f.watermillConfig(nil)
		config.Publish.ConfirmDelivery, config.Publish.Transactional = false, true
		publisher := f.watermillPublisher(config)
		var err error
		stored := 0
		for range 5 {
			if err = publisher.Publish(f.topic, deadLetter()); err == nil {
				stored++
			}
		}
		require.Error(f, err)
		require.Equal(f, f.depth(f.plainQueue()), stored)
	})
}

func TestReasonIsCutToTheRoomInAFrame(t *testing.T) {
	onBoth(t, func(f *fixture) {
		messages := f.subscribe(f.subscriber(f.config()))
		for _, frame := range []int{8 << 10, 128 << 10} {
			config := f.watermillConfig(nil)
			config.Exchange.AutoDeleted, config.Connection.AmqpConfig = true, &amqp.Config{FrameSize: frame}
			own := f.publisher(f.config(func(c *amqpshard.Config) { c.Connection.FrameSize = frame }))
			for _, publisher := range []message.Publisher{own, f.watermillPublisher(config)} {
				msg := deadLetter()
				msg.Metadata.Set("large", strings.Repeat("x", frame-3000))
				require.NoError(f, publisher.Publish(f.topic, msg))
				require.Contains(f, brokers.Take(f, messages, 1)[0].Metadata[watermillmw.ReasonForPoisonedKey], "é")
			}
		}
	})
}

func TestOutboxKeepsADeadLetterUntilAQueueHasIt(t *testing.T) {
	onService(t, func(s *service) {
		poison, config := connect(s.T, s.url), s.watermillConfig(nil)
		router := s.router()
		router.AddHandler("stock", s.topic, s.watermillSubscriber(config), poison.topic, s.watermillPublisher(config),
			func(msg *message.Message) ([]*message.Message, error) {
				msg.Metadata.Set(watermillmw.ReasonForPoisonedKey, "rejected")
				return []*message.Message{msg.Copy()}, nil
			})
		poisonConfig := poison.watermillConfig(nil)
		routers.Run(s, router)
		s.publishRounds(config, workload{entities: 1, rounds: 1})
		s.awaitLogged(s.log, "no queue has taken")
		poison.ackPayloads(poison.subscribe(poison.watermillSubscriber(poisonConfig)), "0")
	})
}

var errBroken = errors.New("broken")

// publisherFunc is a publisher that knows nothing of this library.
type publisherFunc func() error

func (p publisherFunc) Publish(string, ...*message.Message) error { return p() }
func (p publisherFunc) Close() error                              { return nil }

// onStrictQueues runs test on existing queues that dead-letter at the first or second nack.
// The function start runs a handler behind middlewares, sends it one event, and returns the queue of dead letters.
func onStrictQueues(t *testing.T, test func(s *service, start starter)) {
	t.Parallel()
	for _, name := range []string{"classic", "quorum"} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				test(s, func(handler message.NoPublishHandlerFunc, middlewares ...message.HandlerMiddleware) string {
					arguments, dead := s.deadLetters()
					config := s.watermillConfig(arguments)
					config.Consume.NoRequeueOnNack = true
					if name == "quorum" {
						arguments[amqp.QueueTypeArg], arguments["x-delivery-limit"] = amqp.QueueTypeQuorum, int32(1)
						config.Consume.NoRequeueOnNack = s.atLeast(4, 3) // It does not count nacks.
					}
					router := message.NewDefaultRouter(s.log)
					router.AddMiddleware(middlewares...)
					router.AddMiddleware(testdb.Must(
						middleware.NewDeduplication(s.store, deduplicator.FromUUID(), middleware.Logger(s.log)))(s))
					router.AddConsumerHandler("stock", s.topic, s.watermillSubscriber(s.declareWithWatermill(config)), handler)
					routers.Run(s, router)
					s.publishRounds(config, workload{entities: 1, rounds: 1})
					return dead
				})
			})
		})
	}
}

type starter func(message.NoPublishHandlerFunc, ...message.HandlerMiddleware) (dead string)

// fault fails three times, which is more than a strict queue allows.
type fault struct {
	err   error
	calls atomic.Int32
}

func (f *fault) call() error {
	if f.calls.Add(1) <= 3 {
		return f.err
	}
	return nil
}

func (f *fault) handle(*message.Message) error { return f.call() }

func (f *fault) middleware(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if err := f.call(); err != nil {
			return nil, err
		}
		return next(msg)
	}
}

// requireMessageSurvives checks that the message outlasts the fault.
func (s *service) requireMessageSurvives(f *fault, dead string) {
	s.Helper()
	require.Eventually(s, func() bool { return f.calls.Load() > 3 || s.depth(dead) > 0 }, timeout, 10*poll)
	require.Zero(s, s.depth(dead), "dead letters")
}

func (s *service) poisonQueue(publisher message.Publisher) message.HandlerMiddleware {
	return testdb.Must(watermillmw.PoisonQueueWithFilter(publisher, s.topic+".poison", middleware.IsPoison))(s)
}

func TestOutageBehindACircuitBreakerDeadLettersNothing(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		outage := &fault{err: deduplicator.ErrUnavailable}
		breaker := watermillmw.NewCircuitBreaker(gobreaker.Settings{
			Timeout: 400 * time.Millisecond, ReadyToTrip: func(gobreaker.Counts) bool { return true },
		})
		s.requireMessageSurvives(outage, start(outage.handle, breaker.Middleware))
	})
}

func TestBreakerThatAnotherHandlerHasOpenedDeadLettersNothing(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		breaker := &fault{err: gobreaker.ErrOpenState}
		s.requireMessageSurvives(breaker,
			start(ignore, s.poisonQueue(publisherFunc(func() error { return nil })), breaker.middleware))
	})
}

func TestFailedPublishToThePoisonTopicDeadLettersNothing(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		topic := &fault{err: errBroken}
		s.requireMessageSurvives(topic,
			start(func(*message.Message) error { return errBroken }, s.poisonQueue(publisherFunc(topic.call))))
	})
}

func TestInvalidMessageWaitsForItsPoisonQueue(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		validation := &fault{err: errBroken}
		s.requireMessageSurvives(validation, start(ignore, s.poisonQueue(s.publisher(s.config())), validation.middleware))
	})
}

func TestHandlersOwnFailureIsDeadLettered(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		require.Len(s, s.consume(start(func(*message.Message) error { return errBroken }), 1), 1)
	})
}

func TestFailureOfAnEarlierMiddlewareIsDeadLettered(t *testing.T) {
	onStrictQueues(t, func(s *service, start starter) {
		require.Len(s, s.consume(start(ignore, watermillmw.RandomFail(1)), 1), 1)
	})
}
