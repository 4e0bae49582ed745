package amqp_test

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// service runs instances of the handler "stock" under the plugin, with one store and one log.
type service struct {
	*fixture
	store *deduplicator.Store
	log   *logs.Recorder
}

// onService runs test on one version only, because the plugin's behaviour does not depend on it.
func onService(t *testing.T, test func(s *service)) {
	t.Helper()
	t.Parallel()
	test(newService(connect(t, services.Value(t, services.AMQP4))))
}

// onEitherService is onService for a quick test, which make test runs too.
func onEitherService(t *testing.T, test func(s *service)) {
	t.Helper()
	onEither(t, func(f *fixture) { test(newService(f)) })
}

func newService(f *fixture) *service {
	db := testdb.Open(f.T, testdb.PGX)
	db.SetMaxOpenConns(12)
	store, err := deduplicator.Open(f.Context(), db)
	require.NoError(f, err)
	return &service{fixture: f, store: store, log: logs.NewRecorder()}
}

func (s *service) router(options ...middleware.PluginOption) *message.Router {
	router := message.NewDefaultRouter(s.log)
	router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), append(options, middleware.AnyOrder())...))
	return router
}

func (s *service) start(
	subscriber message.Subscriber, handler message.NoPublishHandlerFunc, options ...middleware.PluginOption,
) (stop func()) {
	router := s.router(options...)
	router.AddConsumerHandler("stock", s.topic, subscriber, handler)
	return routers.Run(s, router)
}

// workload is a number of entities, each of which gets one event per round.
type workload struct{ entities, rounds int }

// publishRounds publishes rounds of one event per entity. The payload is the round.
func (s *service) publishRounds(config stock.Config, w workload) {
	s.Helper()
	var batch []*message.Message
	for n := range w.entities * w.rounds {
		batch = append(batch, newMessage(strconv.Itoa(n%w.entities), strconv.Itoa(n/w.entities)))
	}
	require.NoError(s, s.watermillPublisher(config).Publish(s.topic, batch...))
}

func (s *service) awaitWarning(text string) {
	s.Helper()
	require.Eventually(s, func() bool {
		return strings.Contains(errorsOf(s.log), text) &&
			strings.Contains(fmt.Sprint(operate.Findings(s.Context(), s.store)), text)
	}, timeout, 200*time.Millisecond, "neither log nor doctor may lack %q", text)
}

func ignore(*message.Message) error { return nil }

// tally counts events, and those that were not the next of their entity.
type tally struct {
	mu         sync.Mutex
	next       map[string]int
	all, wrong int
}

func (t *tally) handle(msg *message.Message) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.next == nil {
		t.next = map[string]int{}
	}
	entity := msg.Metadata.Get("entity")
	if string(msg.Payload) != strconv.Itoa(t.next[entity]) {
		t.wrong++
	}
	t.next[entity]++
	t.all++
	return nil
}

// awaitInOrder waits for that many events, and checks that each was the next one of its entity.
func (t *tally) awaitInOrder(s *service, events int) {
	s.Helper()
	require.Eventually(s, func() bool {
		t.mu.Lock()
		defer t.mu.Unlock()
		return t.all >= events
	}, timeout, poll)
	t.mu.Lock()
	defer t.mu.Unlock()
	require.Equal(s, events, t.all)
	require.Zero(s, t.wrong, "events out of order")
}

func TestConcurrencyRunsTheEntitiesOfOneQueueInParallel(t *testing.T) {
	onService(t, func(s *service) {
		const workers = 6
		config := s.watermillConfig(nil)
		subscriber := s.watermillSubscriber(config)
		s.publishRounds(config, workload{entities: workers, rounds: 5})
		var seen tally
		var entered atomic.Int32
		allRun := make(chan struct{})
		s.start(subscriber, func(msg *message.Message) error {
			if entered.Add(1) == workers {
				close(allRun)
			}
			select {
			case <-allRun:
				return seen.handle(msg)
			case <-s.Context().Done():
				return s.Context().Err()
			}
		}, middleware.KeepOrder(byEntity), middleware.Concurrency(workers))
		seen.awaitInOrder(s, workers*5)
		require.NotContains(s, errorsOf(s.log), "one message")
	})
}

func TestHandlerWithoutConcurrencyStaysSequential(t *testing.T) {
	onService(t, func(s *service) {
		config := s.watermillConfig(nil)
		subscriber := s.watermillSubscriber(config)
		s.publishRounds(config, workload{entities: 20, rounds: 1})
		var seen tally
		var running, overlaps atomic.Int32
		s.start(subscriber, func(msg *message.Message) error {
			overlaps.Add(running.Add(1) - 1)
			time.Sleep(poll)
			running.Add(-1)
			return seen.handle(msg)
		})
		seen.awaitInOrder(s, 20)
		require.Zero(s, overlaps.Load())
	})
}

func TestBatchGetsSeveralMessagesOfOneQueue(t *testing.T) {
	onService(t, func(s *service) {
		config := s.watermillConfig(nil)
		subscriber := s.watermillSubscriber(config)
		s.publishRounds(config, workload{entities: 10, rounds: 10})
		var seen tally
		var batches atomic.Int32
		s.start(subscriber, middleware.Batch(func(_ context.Context, batch []*message.Message) error {
			batches.Add(1)
			for _, msg := range batch {
				_ = seen.handle(msg)
			}
			return nil
		}), middleware.Groups(50))
		seen.awaitInOrder(s, 100)
		require.Less(s, batches.Load(), int32(100))
	})
}

func TestPausedHandlerHandsItsShardsOver(t *testing.T) {
	onService(t, func(s *service) {
		config := s.hashing("group")
		subscriber := s.watermillSubscriber(config)
		s.publishRounds(config, workload{entities: 30, rounds: 2})
		require.NoError(s, operate.ChangeHandler(s.Context(), s.store, operate.Pause, "stock", "tester", ""))
		s.start(subscriber, ignore, middleware.KeepOrder(byEntity))
		for _, queue := range s.queues("group", 3) {
			s.eventually(queue, func(state amqp.Queue) bool { return isConsumed(state) && state.Messages == 0 })
		}
		other := brokers.ReadAhead(s, s.watermillSubscriber(config), s.topic, brokers.DefaultWindow)
		select {
		case msg := <-other.Messages:
			msg.Nack()
			require.Equal(s, "0", string(msg.Payload))
		case <-time.After(timeout / 3): // less than CloseTimeout, after which any shard is handed over
			require.Fail(s, "the paused instance keeps its shards")
		}
	})
}

// On a queue that is not read ahead, the subscriber waits for the plugin's nack as for any handler's.
func TestPluginResumesASharedQueueAfterACut(t *testing.T) {
	onService(t, func(s *service) {
		config := s.declareWithWatermill(s.watermillConfig(nil))
		s.publishRounds(config, workload{entities: 1, rounds: 3})
		network, url := s.proxied(s)
		config.Connection.AmqpURI = url
		var seen tally
		var calls atomic.Int32
		s.start(s.watermillSubscriber(config), func(msg *message.Message) error {
			if calls.Add(1) > 1 {
				return seen.handle(msg)
			}
			network.Cut()
			<-msg.Context().Done()
			return context.Cause(msg.Context())
		})
		seen.awaitInOrder(s, 3)
	})
}

func TestConcurrencyWarnsOfWhatTheQueueLacks(t *testing.T) {
	onService(t, func(s *service) {
		config := s.declareWithWatermill(s.watermillConfig(nil))
		s.publishRounds(config, workload{entities: 2, rounds: 2})
		var seen tally
		s.start(s.watermillSubscriber(config), seen.handle, middleware.Concurrency(4))
		seen.awaitInOrder(s, 4)
		s.awaitWarning("has no single active consumer")
		require.NotContains(s, errorsOf(s.log), "only an upper limit")
	})
}

func TestKeepOrderRefusesASecondInstanceOnASharedQueue(t *testing.T) {
	t.Parallel()
	const refusal = "KeepOrder cannot keep the order"
	for name, open := range map[string]func(s *service, config stock.Config) message.Subscriber{
		"WatermillSubscriber": func(s *service, config stock.Config) message.Subscriber {
			return s.watermillSubscriber(config)
		},
		"watermill-amqp": func(s *service, config stock.Config) message.Subscriber {
			return brokers.Open(stock.NewSubscriber(config, watermill.NopLogger{}))(s)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onService(t, func(s *service) {
				shared, single := s.declareWithWatermill(s.watermillConfig(nil)), s.watermillConfig(amqp.Table{amqp.SingleActiveConsumerArg: true})
				single.Queue.GenerateName = func(string) string { return s.queues("group", 2)[1] }
				s.Cleanup(func() { rabbitmq.Drop(s, s.url, s.topic, 2, "group") })

				// These set-ups are correct, and run for longer than the one that is not.
				correct := *s
				correct.log = logs.NewRecorder()
				run := func(handler string, config stock.Config, options ...middleware.PluginOption) {
					router := correct.router(options...)
					router.AddConsumerHandler(handler, s.topic, open(s, config), ignore)
					routers.Run(s, router)
				}
				run("alone", shared, middleware.KeepOrder(byEntity))
				for range 2 {
					run("unordered", shared)
					run("single active", single, middleware.KeepOrder(byEntity))
				}

				stop := s.start(open(s, shared), ignore, middleware.KeepOrder(byEntity))
				// After a failed Run, Watermill leaves a goroutine behind. So the handler joins a router that is running.
				second := s.router(middleware.KeepOrder(byEntity))
				second.AddConsumerHandler("idle", s.topic, gochannel.NewGoChannel(gochannel.Config{}, nil), ignore)
				routers.Run(s, second)
				second.AddConsumerHandler("stock", s.topic, open(s, shared), ignore)
				require.ErrorContains(s, second.RunHandlers(s.Context()), refusal)

				// As the refusal advises, an instance may follow one that has stopped.
				stop()
				require.NoError(s, second.RunHandlers(s.Context()))
				require.NotContains(s, errorsOf(correct.log), "consumer")
			})
		})
	}
}

func TestKeepOrderWarnsOfAnEntityOnSeveralShards(t *testing.T) {
	onService(t, func(s *service) {
		const warning, events = "arrived on several", 30
		config := s.hashing("group")
		var seen tally
		s.start(s.watermillSubscriber(config), seen.handle, middleware.KeepOrder(byEntity))
		s.publishRounds(config, workload{entities: 10, rounds: 3})
		seen.awaitInOrder(s, 30)
		require.NotContains(s, errorsOf(s.log), warning)

		publisher := s.watermillPublisher(config)
		for n := range events {
			msg := newMessage("spread", "")
			msg.Metadata.Set(ordering.PartitionKeyMetadata, strconv.Itoa(n))
			require.NoError(s, publisher.Publish(s.topic, msg))
		}
		s.awaitWarning(warning)
	})
}

func TestPauseOnAnExistingQueueLogsNoTimeout(t *testing.T) {
	onService(t, func(s *service) {
		const handlerTimeout = time.Second
		config, options := s.declareWithWatermill(s.watermillConfig(nil)), amqpshard.WatermillOptions{HandlerTimeout: handlerTimeout}
		require.NoError(s, operate.ChangeHandler(s.Context(), s.store, operate.Pause, "stock", "tester", ""))
		subscriber := brokers.Open(amqpshard.NewWatermillSubscriber(config, options, s.log))(s)
		s.start(subscriber, func(*message.Message) error {
			s.Error("the handler is not paused")
			return nil
		})
		s.publishRounds(config, workload{entities: 1, rounds: 1})
		s.eventually(s.plainQueue(), func(state amqp.Queue) bool { return state.Messages == 0 })
		time.Sleep(2 * handlerTimeout)
		require.NotContains(s, fmt.Sprint(s.log.Errors()), "takes too long")
	})
}
