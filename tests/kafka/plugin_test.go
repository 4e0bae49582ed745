package kafka_test

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

const (
	warningOfSpread  = "arrived on several partitions"
	warningOfKeyless = "without a partition key"
)

// service is a store with protected handlers on one topic.
type service struct {
	*app.App
	t     *testing.T
	topic *stockTopic
}

// serviceWithPartitions returns a service with a new database and a new topic.
func serviceWithPartitions(t *testing.T, partitions int32) *service {
	t.Helper()
	return &service{App: app.New(t, testdb.Create(t, testdb.PGX)), t: t, topic: topicWithPartitions(t, partitions)}
}

// start runs an instance of the service.
func (s *service) start(sub message.Subscriber, handler message.NoPublishHandlerFunc, options ...middleware.PluginOption) {
	s.t.Helper()
	router := s.Router(s.t, s.Plugin(options...))
	router.AddConsumerHandler("stock", s.topic.name, sub, handler)
	routers.Run(s.t, router)
}

func (s *service) awaitEffects(n int) {
	s.t.Helper()
	testdb.Await(s.t, s.DB, n, "SELECT count(*) FROM effects")
}

// awaitEffectsInOrder waits for the effects of a history of that size, and checks the order of each entity.
func (s *service) awaitEffectsInOrder(entities, events int) {
	s.t.Helper()
	s.awaitEffects(entities * events)
	want := make([]int, events)
	for i := range want {
		want[i] = i + 1
	}
	for entity := range entities {
		require.Equal(s.t, want, s.Effects(s.t, strconv.Itoa(entity)), "entity %d", entity)
	}
}

// requireWarning checks that the log has the warning once, and waits for the doctor to report it.
func (s *service) requireWarning(text string) {
	s.t.Helper()
	app.Await(s.t, "a finding", func() bool {
		return strings.Contains(fmt.Sprint(operate.Findings(s.t.Context(), s.Store)), text)
	})
	require.Equal(s.t, 1, strings.Count(s.Log(), text))
}

// history returns the events 1 to n of each entity, in order.
func history(entities, n int) []*message.Message {
	var messages []*message.Message
	for number := 1; number <= n; number++ {
		for entity := range entities {
			messages = append(messages, app.Event(strconv.Itoa(entity), number))
		}
	}
	return messages
}

// foreign returns the records that another producer would write for messages. Place sets key and partition.
func foreign(messages []*message.Message, place func(i int, r *kgo.Record)) []*kgo.Record {
	records := make([]*kgo.Record, len(messages))
	for i, msg := range messages {
		records[i] = &kgo.Record{Value: msg.Payload}
		for field, value := range msg.Metadata {
			records[i].Headers = append(records[i].Headers, kgo.RecordHeader{Key: field, Value: []byte(value)})
		}
		place(i, records[i])
	}
	return records
}

// blockUntilCallsAtOnce returns a handler whose calls wait until n of them have run at the same time.
func (s *service) blockUntilCallsAtOnce(n int32) message.NoPublishHandlerFunc {
	var running atomic.Int32
	met := make(chan struct{})
	meet := sync.OnceFunc(func() { close(met) })
	return func(msg *message.Message) error {
		defer running.Add(-1)
		if running.Add(1) == n {
			meet()
		}
		select {
		case <-met:
			return s.Handle(msg)
		case <-s.t.Context().Done():
			return s.t.Context().Err()
		}
	}
}

type subscriberOf func(t *testing.T, topic *stockTopic) message.Subscriber

func ownSubscriber(t *testing.T, topic *stockTopic) message.Subscriber {
	return subscriber(t, topic.kafkashardConfig())
}

func watermillSubscriber(t *testing.T, topic *stockTopic) message.Subscriber {
	return topic.subscriber(t)
}

func plainSubscriber(t *testing.T, topic *stockTopic) message.Subscriber {
	return brokers.Open(kafka.NewSubscriber(topic.reading, nil))(t)
}

var prefetching = map[string]subscriberOf{"own": ownSubscriber, "watermill": watermillSubscriber}

func TestConcurrencyRunsBinaryKeysInParallelAndInOrder(t *testing.T) {
	t.Parallel()
	for name, newSubscriber := range prefetching {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const entities, events = 3, 10
			s := serviceWithPartitions(t, 1)
			produce(t, s.topic.kafkashardConfig(), s.topic.name, foreign(history(entities, events), func(i int, r *kgo.Record) {
				r.Key = []byte{0xff, byte(i % entities)}
			})...)
			s.start(newSubscriber(t, s.topic), s.blockUntilCallsAtOnce(entities), middleware.Concurrency(entities))
			s.awaitEffectsInOrder(entities, events)
			require.NotContains(t, s.Log(), "level=ERROR")
		})
	}
}

func TestConcurrencyWarnsOnceOfRecordsWithoutAKey(t *testing.T) {
	t.Parallel()
	s := serviceWithPartitions(t, 1)
	produce(t, s.topic.kafkashardConfig(), s.topic.name, foreign(history(2, 3), func(int, *kgo.Record) {})...)
	s.start(s.topic.subscriber(t), s.Handle, middleware.Concurrency(2))
	s.awaitEffectsInOrder(2, 3)
	s.requireWarning(warningOfKeyless)
}

func TestKeepOrderWarnsOfAnEntityOnSeveralPartitions(t *testing.T) {
	t.Parallel()
	for name, newSubscriber := range map[string]subscriberOf{
		"own": ownSubscriber, "watermill": watermillSubscriber, "plain": plainSubscriber,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := serviceWithPartitions(t, 2)
			produce(t, s.topic.kafkashardConfig(), s.topic.name, foreign(history(3, 4), func(i int, r *kgo.Record) {
				r.Partition = int32(i % 2)
			})...)
			s.start(newSubscriber(t, s.topic), s.Handle, middleware.KeepOrder(app.Entity))
			s.awaitEffects(12)
			s.requireWarning(warningOfSpread)
		})
	}
}

func TestGuardsThatNeedNoDeliveryOrderDoNotWarnOfSeveralPartitions(t *testing.T) {
	t.Parallel()
	s := serviceWithPartitions(t, 2)
	produce(t, s.topic.kafkashardConfig(), s.topic.name, foreign(history(3, 4), func(i int, r *kgo.Record) {
		r.Partition = int32(i % 2)
	})...)
	s.start(s.topic.subscriber(t), s.Handle, middleware.RejectStale(app.Entity, app.Number))
	testdb.Await(t, s.DB, 12, "SELECT count(*) FROM processed_messages")
	require.NotContains(t, s.Log(), warningOfSpread)
}

// This is the set-up of docs/brokers/other.md.
func TestWatermillPublisherKeepsOrderAcrossPartitions(t *testing.T) {
	t.Parallel()
	for name, newSubscriber := range map[string]subscriberOf{"watermill": watermillSubscriber, "plain": plainSubscriber} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const entities, events = 5, 20
			s := serviceWithPartitions(t, 8)
			s.topic.publish(t, history(entities, events)...)
			s.start(newSubscriber(t, s.topic), s.Handle, middleware.KeepOrder(app.Entity))
			s.awaitEffectsInOrder(entities, events)
			require.NotContains(t, s.Log(), "level=ERROR")
		})
	}
}

func TestHandlerWithoutConcurrencyStaysSequentialOnAWatermillSubscriber(t *testing.T) {
	t.Parallel()
	const entities = 20
	s := serviceWithPartitions(t, 1)
	s.topic.publish(t, history(entities, 1)...)
	var running, next atomic.Int64
	var overlapped atomic.Bool
	s.start(s.topic.subscriber(t), func(msg *message.Message) error {
		defer running.Add(-1)
		offset, _ := kafka.MessagePartitionOffsetFromCtx(msg.Context())
		if running.Add(1) > 1 || offset != next.Add(1)-1 {
			overlapped.Store(true)
		}
		time.Sleep(5 * time.Millisecond)
		return s.Handle(msg)
	})
	s.awaitEffects(entities)
	require.False(t, overlapped.Load())
}

func TestBatchGetsSeveralMessagesFromAWatermillSubscriber(t *testing.T) {
	t.Parallel()
	const entities, events = 5, 40
	s := serviceWithPartitions(t, 1)
	s.topic.publish(t, history(entities, events)...)
	var calls atomic.Int32
	s.start(s.topic.subscriber(t), middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		calls.Add(1)
		for _, msg := range msgs {
			if err := s.Write(middleware.Tx(ctx), msg); err != nil {
				return err
			}
		}
		return nil
	}), middleware.Groups(50), middleware.KeepOrder(app.Entity))
	s.awaitEffectsInOrder(entities, events)
	require.Less(t, int(calls.Load()), entities*events)
}

func TestInstancesSharePartitionsAlthoughOneIsPaused(t *testing.T) {
	t.Parallel()
	const entities, events = 8, 5
	s := serviceWithPartitions(t, 2)
	s.topic.options.CloseTimeout = time.Hour // Only the release of the shards can end the rebalance.
	var handled [2]atomic.Int32
	start := func(instance int, sub message.Subscriber) {
		s.start(sub, func(msg *message.Message) error {
			handled[instance].Add(1)
			return s.Handle(msg)
		}, middleware.KeepOrder(app.Entity))
	}
	control := func(action operate.Action) {
		require.NoError(t, operate.ChangeHandler(t.Context(), s.Store, action, "stock", "ann", ""))
	}
	var delivered atomic.Int32
	counting := message.MessageTransformSubscriberDecorator(func(*message.Message) { delivered.Add(1) })
	start(0, testdb.Must(counting(s.topic.subscriber(t)))(t))
	control(operate.Pause)
	app.Await(t, "the pause", func() bool { return strings.Contains(s.Log(), "paused=true") })
	s.topic.publish(t, history(entities, events)...)
	app.Await(t, "the deliveries", func() bool { return delivered.Load() == entities*events })

	second := s.topic.subscriber(t)
	start(1, second)
	app.Await(t, "the rebalance", func() bool { return second.Ready(t.Context()) == nil })
	control(operate.Resume)
	s.awaitEffectsInOrder(entities, events)
	require.Positive(t, handled[0].Load())
	require.Positive(t, handled[1].Load())
}
