package amqpshard

import (
	"context"
	"crypto/rand"
	"testing"
	"testing/synctest"
	"time"

	stock "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// These tests call the checks directly. Those of tests/broker wait for them, and so have only a long form.

func newIdleSession(t *testing.T, config Config) (*session, *logs.Recorder) {
	_, shared, err := new(prefetch.Subscriptions).Begin(t.Context(), "orders", 0)
	require.NoError(t, err)
	t.Cleanup(shared.Close)
	log := logs.NewRecorder()
	return newSession(shared, config.withDefaults(), "orders", log), log
}

func TestOnlyAQueueThatStandsStillForItsOwnerIsAStall(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		shard, consumers int
		waiting          []int // at each check
		isUndivided      bool
		closeTimeout     time.Duration
		want             error
	}{
		"no leader":                     {waiting: []int{0, 0, 0}, want: errNoLeader},
		"an election":                   {waiting: []int{0, 0}},
		"an idle foreign consumer":      {consumers: 2, waiting: []int{5, 5, 9}, want: errHeld},
		"an empty queue":                {consumers: 1, waiting: []int{0, 0, 0, 0}},
		"a backlog that shrinks":        {consumers: 2, waiting: []int{9, 8, 7, 6}},
		"a hand-over":                   {consumers: 2, waiting: []int{5, 5, 5, 5, 5, 5}, closeTimeout: 4 * time.Minute},
		"shards that are not divided":   {consumers: 2, waiting: []int{5, 5, 5, 5}, isUndivided: true},
		"another instance is rerouting": {shard: unroutedShard, consumers: 2, waiting: []int{5, 5, 5, 5}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, log := newIdleSession(t, Config{CloseTimeout: c.closeTimeout})
				s.isAssigned.Store(!c.isUndivided)
				consumer := &watchedConsumer{shard: c.shard}
				for _, waiting := range c.waiting {
					s.judge(consumer, amqp.Queue{Messages: waiting, Consumers: c.consumers})
					time.Sleep(consumerPause)
				}
				if c.want == nil {
					require.Empty(t, log.Errors())
					return
				}
				require.Len(t, log.Errors(), 1)
				require.ErrorIs(t, log.Errors()[0].Err, c.want)
			})
		})
	}
}

// A watched consumer that was never started is one that the broker has forgotten.
func TestOnlyAnIdleConsumerThatTheBrokerHasForgottenIsEnded(t *testing.T) {
	t.Parallel()
	s, _ := newIdleSession(t, Config{URLs: []string{need.Variable(t, "TEST_AMQP4_URL")}})
	conn, err := dial(t.Context(), s.config, "test")
	require.NoError(t, err)
	defer conn.close()
	ch, err := conn.Channel()
	require.NoError(t, err)
	in := intake{queue: "test." + rand.Text(), prefetch: 1}
	check := func(unfinished uint64) error {
		consumer := &watchedConsumer{intake: in}
		consumer.delivered.Store(unfinished)
		ctx, stop := s.watch(t.Context(), consumer)
		defer stop()
		s.checkConsumers(t.Context(), conn)
		return context.Cause(ctx)
	}
	require.ErrorIs(t, check(0), errForgotten, "the queue is missing")

	_, err = ch.QueueDeclare(in.queue, true, false, false, false, queueArguments)
	require.NoError(t, err)
	defer func() { _, _ = ch.QueueDelete(in.queue, false, false, false) }()
	require.Eventually(t, func() bool { return check(0) != nil }, time.Minute, 10*time.Millisecond, "the queue is empty")

	require.NoError(t, ch.Confirm(false))
	stored, err := ch.PublishWithDeferredConfirm("", in.queue, true, false, amqp.Publishing{})
	require.NoError(t, err)
	require.True(t, stored.Wait())
	require.Eventually(t, func() bool { return check(0) != nil }, time.Minute, 10*time.Millisecond, "a message waits")
	require.NoError(t, check(1), "a handler runs")

	_, _, err = consume(conn, in)
	require.NoError(t, err)
	require.NoError(t, check(0), "the broker knows the consumer")
}

// RabbitMQ also reports neither messages nor consumers if a queue's leader is slow to respond.
func TestWrongReportOfAnEmptyQueueDoesNoHarm(t *testing.T) {
	t.Parallel()
	config := Config{URLs: []string{need.Variable(t, "TEST_AMQP4_URL")}}
	conn, err := dial(t.Context(), config, "test")
	require.NoError(t, err)
	defer conn.close()
	ch, err := conn.Channel()
	require.NoError(t, err)
	require.NoError(t, ch.Confirm(false))
	check := func(t *testing.T, s *session, in intake) {
		consumer := &watchedConsumer{intake: in}
		ctx, _ := s.watch(t.Context(), consumer)
		s.checkStates(t.Context(), conn.url, map[*watchedConsumer]amqp.Queue{consumer: {}})
		require.NoError(t, context.Cause(ctx))
	}

	t.Run("a live consumer goes on, and its queue has a leader", func(t *testing.T) {
		in := intake{queue: "test." + rand.Text(), prefetch: 1}
		_, err := ch.QueueDeclare(in.queue, true, false, false, false, queueArguments)
		require.NoError(t, err)
		defer func() { _, _ = ch.QueueDelete(in.queue, false, false, false) }()
		_, _, err = consume(conn, in)
		require.NoError(t, err)
		subscriptions := new(prefetch.Subscriptions)
		_, shared, err := subscriptions.Begin(t.Context(), "orders", 0)
		require.NoError(t, err)
		defer shared.Close()
		s := newSession(shared, config.withDefaults(), "orders", logs.NewRecorder())
		s.NoteStandstill(0, errNoLeader, 0)
		check(t, s, in)
		require.False(t, subscriptions.Problems()[0].IsStalled)
	})

	t.Run("no delivery of a shared queue is used up", func(t *testing.T) {
		arguments := amqp.Table{amqp.QueueTypeArg: amqp.QueueTypeQuorum, deliveryLimitArg: int32(0)}
		in := intake{queue: "test." + rand.Text(), prefetch: 1, marshaler: stock.DefaultMarshaler{}}
		in.traits = traitsOf(stock.Config{Queue: stock.QueueConfig{Arguments: arguments}}, conn.majorVersion())
		_, err := ch.QueueDeclare(in.queue, true, false, false, false, arguments)
		require.NoError(t, err)
		defer func() { _, _ = ch.QueueDelete(in.queue, false, false, false) }()
		_, deliveries, err := consume(conn, in)
		require.NoError(t, err)
		bodies := []string{"first", "second", "third"}
		for _, body := range bodies {
			stored, err := ch.PublishWithDeferredConfirm("", in.queue, true, false, amqp.Publishing{Body: []byte(body)})
			require.NoError(t, err)
			require.True(t, stored.Wait())
		}
		s, _ := newIdleSession(t, config)
		check(t, s, in)
		for _, body := range bodies {
			d := wait.Receive(t, "the "+body+" delivery", deliveries)
			require.Equal(t, body, string(d.Body))
			require.False(t, d.Redelivered)
			require.NoError(t, d.Ack(false))
		}
	})
}
