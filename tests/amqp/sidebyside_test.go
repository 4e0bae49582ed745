package amqp_test

import (
	"context"
	"database/sql"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// watermill-amqp's clients are the specification of the constructors that take their config. The tests of this file run
// one script on both, and those of sidebyside_config_test.go vary the config.

// silence is how long a test waits to see that nothing is delivered. It is longer than a reconnect takes.
const silence = 1500 * time.Millisecond

type initializingSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

// side is a topic with either watermill-amqp's clients or this module's.
type side struct {
	*fixture
	isStock bool
	config  stock.Config
	options amqpshard.WatermillOptions
}

func newSide(f *fixture, isStock bool) *side {
	return &side{fixture: f, isStock: isStock, config: f.watermillConfig(nil)}
}

func onEachSide(t *testing.T, script func(s *side)) {
	t.Helper()
	t.Parallel()
	for name, isStock := range map[string]bool{"watermill-amqp": true, "amqpshard": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			script(newSide(connect(t, services.Value(t, services.AMQP4)), isStock))
		})
	}
}

func (s *side) newPublisher() message.Publisher {
	if s.isStock {
		return s.stockPublisher(s.config)
	}
	return s.watermillPublisher(s.config)
}

func (s *side) newSubscriber() initializingSubscriber {
	if s.isStock {
		return brokers.Open(stock.NewSubscriber(s.config, watermill.NopLogger{}))(s)
	}
	return brokers.Open(amqpshard.NewWatermillSubscriber(s.config, s.options, nil))(s)
}

// start returns a subscriber whose queue has the messages "1" to "3".
func (s *side) start() initializingSubscriber {
	s.Helper()
	subscriber := s.newSubscriber()
	require.NoError(s, subscriber.SubscribeInitialize(s.topic))
	s.send(brokers.Series("a", 3)...)
	return subscriber
}

// send publishes past any proxy of the subscriber.
func (s *side) send(messages ...*message.Message) {
	s.Helper()
	direct := *s
	direct.config.Connection.AmqpURI = s.url
	require.NoError(s, direct.newPublisher().Publish(s.topic, messages...))
}

// receivePayload returns the next message, which must have this payload.
func (f *fixture) receivePayload(messages <-chan *message.Message, payload string) *message.Message {
	f.Helper()
	msg := f.receive(messages)
	require.Equal(f, payload, string(msg.Payload))
	return msg
}

// ackPayloads acks the next messages, which must have these payloads.
func (f *fixture) ackPayloads(messages <-chan *message.Message, payloads ...string) {
	f.Helper()
	require.Equal(f, payloads, brokers.Payloads(brokers.Take(f, messages, len(payloads))))
}

func (f *fixture) expectSilence(messages <-chan *message.Message) {
	f.Helper()
	select {
	case msg := <-messages:
		require.Failf(f, "unexpected delivery", "%+v", msg)
	case <-time.After(silence):
	}
}

func TestSideBySideNack(t *testing.T) {
	onEachSide(t, func(s *side) {
		messages := s.subscribe(s.start())
		nacked := s.receivePayload(messages, "1")
		nacked.Metadata.Set("changed", "by the handler")
		nacked.Payload[0] = 'x'
		nacked.Nack()
		await(s, nacked.Context().Done(), "a nack ends the context")
		again := s.receivePayload(messages, "1")
		require.Empty(s, again.Metadata.Get("changed"))
		require.NoError(s, again.Context().Err())
		again.Ack()
		await(s, again.Context().Done(), "an ack ends the context")
		s.ackPayloads(messages, "2", "3")
	})
}

func TestSideBySideSlowHandler(t *testing.T) {
	onEachSide(t, func(s *side) {
		s.config.Consume.Qos.PrefetchCount, s.options.HandlerTimeout = 10, silence/10
		messages := s.subscribe(s.start())
		slow := s.receivePayload(messages, "1")
		s.expectSilence(messages)
		if !s.isStock {
			await(s, slow.Context().Done(), "HandlerTimeout ends the context")
		}
		slow.Ack()
		s.ackPayloads(messages, "2", "3")
	})
}

// All timeouts have their defaults. The message waits in Watermill's Retry, as it does during an outage.
func TestSideBySideShutdown(t *testing.T) {
	onEachSide(t, func(s *side) {
		attempted := make(chan *message.Message, 1)
		router := message.NewDefaultRouter(watermill.NopLogger{})
		router.AddMiddleware(watermillmw.Retry{MaxRetries: 1, InitialInterval: time.Hour, MaxInterval: time.Hour}.Middleware)
		router.AddConsumerHandler("stock", s.topic, s.start(), func(msg *message.Message) error {
			attempted <- msg
			return sql.ErrConnDone
		})
		stop := routers.Run(s, router)
		waiting := s.receivePayload(attempted, "1")
		stop() // It fails the test if the Router's Close times out.
		require.ErrorIs(s, context.Cause(waiting.Context()), context.Canceled)
		s.ackPayloads(s.subscribe(s.newSubscriber()), "1", "2", "3")
	})
}

// detectsRaces reports whether the test was built with the race detector.
func detectsRaces() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

func TestSideBySideCut(t *testing.T) {
	onEachSide(t, func(s *side) {
		if s.isStock && detectsRaces() {
			s.Skip("watermill-amqp replaces the fields of its connection without a lock when it reconnects")
		}
		var network *proxy.Proxy
		network, s.config.Connection.AmqpURI = s.proxied(s)
		messages := s.subscribe(s.start())
		running := s.receivePayload(messages, "1")
		network.Cut()
		s.expectSilence(messages)
		if !s.isStock { // The ack cannot reach the broker any more, so the handler is told to stop.
			await(s, running.Context().Done(), "a lost connection ends the context")
			require.ErrorIs(s, context.Cause(running.Context()), context.Canceled)
		}
		running.Ack()
		s.ackPayloads(messages, "1", "2", "3")
	})
}

func TestSideBySideNetworkPause(t *testing.T) {
	onEachSide(t, func(s *side) {
		var network *proxy.Proxy
		network, s.config.Connection.AmqpURI = s.proxied(s)
		messages := s.subscribe(s.start())
		running := s.receivePayload(messages, "1")
		require.Positive(s, network.Bytes.Load(), "the subscriber does not connect through the proxy")
		network.Silence()
		s.expectSilence(messages)
		require.NoError(s, running.Context().Err())
		running.Ack()
		network.Release()
		s.ackPayloads(messages, "2", "3")
	})
}

// expiry deletes a queue that has had no consumer for this long.
const expiry = 4 * time.Second

// protected is a Router with a store, whose database is behind a proxy.
type protected struct {
	*message.Router
	store    *deduplicator.Store
	database *proxy.Proxy
	log      *logs.Recorder
	handled  chan *message.Message
}

func (s *side) newProtected() *protected {
	p := &protected{log: logs.NewRecorder(), handled: make(chan *message.Message, 10)}
	p.Router = message.NewDefaultRouter(p.log)
	db := testdb.Create(s, testdb.PGX).Through(s, func(upstream string) string {
		p.database = proxy.New(s, upstream)
		return p.database.Address
	}).Open(s)
	p.store = testdb.Must(deduplicator.Open(s.Context(), db))(s)
	return p
}

func (p *protected) run(s *side, subscriber message.Subscriber) {
	p.AddConsumerHandler("stock", s.topic, subscriber, func(msg *message.Message) error {
		p.handled <- msg.Copy()
		return nil
	})
	routers.Run(s, p.Router)
}

func TestSideBySideOperatorsPause(t *testing.T) {
	onEachSide(t, func(s *side) {
		p := s.newProtected()
		p.AddPlugin(middleware.Deduplicate(p.store, deduplicator.FromUUID(), middleware.AnyOrder()))
		require.NoError(s, operate.ChangeHandler(s.Context(), p.store, operate.Pause, "stock", "tester", ""))
		p.run(s, s.start())
		s.expectSilence(p.handled)
		require.NoError(s, operate.ChangeHandler(s.Context(), p.store, operate.Resume, "stock", "tester", ""))
		s.ackPayloads(p.handled, "1", "2", "3")
	})
}

func TestSideBySideDatabaseOutageOutlastsTheQueuesExpiry(t *testing.T) {
	onEachSide(t, func(s *side) {
		s.config.Queue.Arguments = amqp.Table{"x-expires": int32(expiry.Milliseconds())}
		p := s.newProtected()
		p.AddPlugin(middleware.Deduplicate(p.store, deduplicator.FromUUID(), middleware.AnyOrder()))
		p.run(s, s.newSubscriber())
		p.database.Refuse(true)
		s.send(brokers.Series("a", 3)...)
		require.Eventually(s, func() bool {
			return slices.ContainsFunc(p.log.Errors(), func(e logs.Entry) bool { return strings.Contains(e.Msg, "stands aside") })
		}, timeout, poll)
		time.Sleep(expiry + 2*silence)
		p.database.Refuse(false)
		s.ackPayloads(p.handled, "1", "2", "3")
	})
}

func TestSideBySideDatabaseOutageWithoutThePlugin(t *testing.T) {
	onEachSide(t, func(s *side) {
		p := s.newProtected()
		var failures atomic.Int32
		p.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				outputs, err := next(msg)
				if err != nil && failures.Add(1) == 3 {
					p.database.Refuse(false)
				}
				return outputs, err
			}
		}, testdb.Must(middleware.NewDeduplication(p.store, deduplicator.FromUUID()))(s))
		p.database.Refuse(true)
		p.run(s, s.start())
		s.ackPayloads(p.handled, "1", "2", "3")
		require.GreaterOrEqual(s, failures.Load(), int32(3))
	})
}
