// Package components_test runs each of Watermill's components under the plugin and the plain middlewares.
package components_test

import (
	"context"
	"crypto/rand"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/components/fanin"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/components/metrics"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// components has each under the name of its package, except FanOut, which is in package gochannel.
var components = map[string]struct {
	setUp    func(*service)
	outputs  string // a topic that gets one message for each effect
	passesOn bool   // the topic orders gets every message, also the duplicates
	warning  string // it loses messages, and the log says so
}{
	"cqrs":         {setUp: withCQRS, outputs: "noted"},
	"requestreply": {setUp: withRequestReply, outputs: "replies"},
	"forwarder":    {setUp: withForwarder, passesOn: true},
	"requeuer":     {setUp: withRequeuer, passesOn: true},
	"fanin":        {setUp: withFanIn, passesOn: true},
	"fanout":       {setUp: withFanOut, warning: "FanOut acks each message before"},
	"delay":        {setUp: withDelay, outputs: "reminders"},
	"metrics":      {setUp: withMetrics, outputs: "invoices"},
}

func TestComponentHasOneEffectOrAWarning(t *testing.T) {
	t.Parallel()
	for name, c := range components {
		for mode, protect := range modes {
			if name == "fanout" && mode == "plugin" {
				continue // The plugin refuses to start.
			}
			t.Run(name+"/"+mode, func(t *testing.T) {
				t.Parallel()
				const sent, different = 6, 4
				database := testdb.Create(t, testdb.PGX)
				first := start(t, database, c.setUp, protect)
				for _, id := range []string{"twice", "twice", "flaky", "broken"} {
					first.send(id)
				}
				require.Eventually(t, first.isBroken.Load, patience, 10*time.Millisecond)
				first.stop()

				s := start(t, database, c.setUp, protect, func(s *service) { s.isRepaired = true })
				s.send("twice")
				s.send("last")
				testdb.Await(t, s.db, 1, "SELECT COUNT(*) FROM effects WHERE id = 'last'")
				s.awaitIdle()
				testdb.Want(t, s.db, 0, "SELECT COUNT(*) - COUNT(DISTINCT id) FROM effects")
				if c.warning != "" {
					require.Len(t, s.warnings(), 1)
					require.Contains(t, s.warnings()[0], c.warning)
					return
				}
				testdb.Want(t, s.db, different, "SELECT COUNT(*) FROM effects")
				require.True(t, first.hasFailed.Load() || s.hasFailed.Load(), "the flaky message has not failed")
				if outputs, _ := s.published(c.outputs); c.outputs != "" {
					require.Equal(t, different, outputs)
				}
				if _, passed := s.published("orders"); c.passesOn {
					require.GreaterOrEqual(t, passed, sent)
				}
				require.Empty(t, append(first.warnings(), s.warnings()...))
			})
		}
	}
}

func TestEveryComponentIsTestedAndInTheManual(t *testing.T) {
	t.Parallel()
	list := exec.CommandContext(t.Context(), "go", "list", "-m", "-f", "{{.Dir}}", "github.com/ThreeDotsLabs/watermill")
	module := strings.TrimSpace(string(testdb.Must(list.Output())(t)))
	for _, entry := range testdb.Must(os.ReadDir(filepath.Join(module, "components")))(t) {
		if entry.IsDir() {
			assert.Contains(t, components, entry.Name())
		}
	}
	manual := strings.ToLower(string(testdb.Must(os.ReadFile("../../../docs/reference/other-middlewares.md"))(t)))
	for name := range components {
		assert.True(t, strings.Contains(manual, "\n| `"+name+"` |"), "the manual's table lacks %s", name)
	}
}

func TestDelayOfAnUnprotectedHandlerGetsAWarning(t *testing.T) {
	t.Parallel()
	except := middleware.ExceptHandlers("schedule")
	for name, c := range map[string]struct {
		plugins  [][]middleware.PluginOption
		delay    time.Duration
		warnings int
	}{
		"excepted":       {[][]middleware.PluginOption{{except}}, time.Hour, 1},
		"not listed":     {[][]middleware.PluginOption{{middleware.Handlers("stock")}}, time.Hour, 1},
		"delay is over":  {[][]middleware.PluginOption{{except}}, -time.Hour, 0},
		"PassDelays":     {[][]middleware.PluginOption{{except, middleware.PassDelays()}}, time.Hour, 0},
		"another plugin": {[][]middleware.PluginOption{{except}, {middleware.Handlers("schedule"), middleware.PassDelays()}}, time.Hour, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := start(t, testdb.Create(t, testdb.PGX), (*service).consumeOrders, func(s *service) {
				s.router.AddHandler("schedule", "in", s.newSubscriber(), "orders", s.newPublisher(), delaying(c.delay))
				for _, options := range c.plugins {
					s.router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), append(options, middleware.AnyOrder())...))
				}
			})
			s.publish("in", "1")
			s.publish("in", "2")
			testdb.Await(t, s.db, 2, "SELECT COUNT(*) FROM effects")
			require.Len(t, s.warnings(), c.warnings)
		})
	}
}

type (
	place  struct{ ID string }
	placed struct{ ID string }
	noted  struct{ ID string }
)

var marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}

// handleCommands makes the service send and handle the command place.
func (s *service) handleCommands(handler cqrs.CommandHandler) {
	processor := testdb.Must(cqrs.NewCommandProcessorWithConfig(s.router, cqrs.CommandProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) {
			return "place", nil
		},
		SubscriberConstructor: func(cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return s.newSubscriber(), nil
		},
		Marshaler: marshaler,
	}))(s)
	require.NoError(s, processor.AddHandlers(handler))
	s.send = func(id string) {
		command := testdb.Must(marshaler.Marshal(place{id}))(s)
		command.UUID = id
		command.Metadata.Set(requestreply.OperationIDMetadataKey, id)
		require.NoError(s, s.publisher.Publish("place", command))
	}
}

// withCQRS has a topic for each type. A command leads to the event placed, and that to noted, which nobody reads.
func withCQRS(s *service) {
	bus := testdb.Must(cqrs.NewEventBusWithConfig(s.outbox.Publisher(), cqrs.EventBusConfig{
		GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) { return p.EventName, nil },
		Marshaler:            marshaler,
	}))(s)
	s.handleCommands(cqrs.NewCommandHandler("orders", func(ctx context.Context, c *place) error {
		return bus.Publish(ctx, placed{c.ID})
	}))
	events := testdb.Must(cqrs.NewEventProcessorWithConfig(s.router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return p.EventName, nil
		},
		SubscriberConstructor: func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return s.newSubscriber(), nil
		},
		Marshaler: marshaler,
	}))(s)
	require.NoError(s, events.AddHandlers(cqrs.NewEventHandler("stock", func(ctx context.Context, e *placed) error {
		if err := bus.Publish(ctx, noted{e.ID}); err != nil {
			return err
		}
		return s.apply(ctx, e.ID)
	})))
}

// withRequestReply has the handler's side. The recipe's tests in examples/recipes have the caller's.
func withRequestReply(s *service) {
	backend := testdb.Must(requestreply.NewPubSubBackend(requestreply.PubSubBackendConfig{
		Publisher: s.outbox.Publisher(),
		SubscriberConstructor: func(requestreply.PubSubBackendSubscribeParams) (message.Subscriber, error) {
			return s.newSubscriber(), nil
		},
		GeneratePublishTopic:   func(requestreply.PubSubBackendPublishParams) (string, error) { return "replies", nil },
		GenerateSubscribeTopic: func(requestreply.PubSubBackendSubscribeParams) (string, error) { return "replies", nil },
	}, requestreply.BackendPubsubJSONMarshaler[struct{}]{}))(s)
	s.handleCommands(requestreply.NewCommandHandler("stock", backend, func(ctx context.Context, c *place) error {
		return s.apply(ctx, c.ID)
	}))
}

func withForwarder(s *service) {
	testdb.Must(forwarder.NewForwarder(s.newSubscriber(), s.publisher, s.log, forwarder.Config{Router: s.router}))(s)
	s.publisher = forwarder.NewPublisher(s.publisher, forwarder.PublisherConfig{})
	s.consumeOrders()
}

func withRequeuer(s *service) {
	testdb.Must(requeuer.NewRequeuer(requeuer.Config{
		Router: s.router, Subscriber: s.newSubscriber(), SubscribeTopic: "poison", Publisher: s.publisher,
		GeneratePublishTopic: func(requeuer.GeneratePublishTopicParams) (string, error) { return "orders", nil },
	}, s.log))(s)
	s.send = func(id string) { s.publish("poison", id) }
	s.consumeOrders()
}

// withFanIn sends to its sources in turn, so that a duplicate comes from another topic than its original.
func withFanIn(s *service) {
	config, sent := fanin.Config{SourceTopics: []string{"web", "app"}, TargetTopic: "orders"}, 0
	s.beside = testdb.Must(fanin.NewFanIn(s.newSubscriber(), s.newPublisher(), config, s.log))(s)
	s.send = func(id string) {
		sent++
		s.publish(config.SourceTopics[sent%2], id)
	}
	s.consumeOrders()
}

func withFanOut(s *service) {
	fan := testdb.Must(gochannel.NewFanOut(s.newSubscriber(), s.log))(s)
	fan.AddSubscription("orders")
	s.beside = fan
	s.router.AddConsumerHandler("stock", "orders", fan, s.handle)
}

func delaying(by time.Duration) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		reminder := message.NewMessage(msg.UUID, []byte(time.Now().Add(by).Format(time.RFC3339Nano)))
		delay.Message(reminder, delay.For(by))
		return []*message.Message{reminder}, nil
	}
}

func withDelay(s *service) {
	s.router.AddHandler("schedule", "orders", s.newSubscriber(), "reminders", s.newPublisher(), delaying(time.Second))
	s.router.AddConsumerHandler("stock", "reminders", s.newSubscriber(), func(msg *message.Message) error {
		due, err := time.Parse(time.RFC3339, string(msg.Payload))
		assert.NoError(s, err)
		assert.False(s, time.Now().Before(due), "%s has come early", msg.UUID)
		return s.handle(msg)
	})
}

func withMetrics(s *service) {
	metrics.NewPrometheusMetricsBuilder(prometheus.NewRegistry(), "", "").AddPrometheusRouterMetrics(s.router)
	s.router.AddHandler("stock", "orders", s.newSubscriber(), "invoices", s.newPublisher(),
		func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessage(rand.Text(), nil)}, s.handle(msg)
		})
}
