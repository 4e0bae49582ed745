package amqpshard

import (
	"context"
	"crypto/rand"
	"testing"
	"testing/synctest"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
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

	require.NoError(t, declareQueue(ch, in.queue))
	defer func() { _, _ = ch.QueueDelete(in.queue, false, false, false) }()
	require.ErrorIs(t, check(0), errForgotten, "the queue is empty")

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
