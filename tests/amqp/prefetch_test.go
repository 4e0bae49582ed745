package amqp_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func withPrefetch(n int) func(*amqpshard.Config) {
	return func(c *amqpshard.Config) { c.Shards, c.Prefetch = 1, n }
}

func TestReadAheadFollowsThePrefetch(t *testing.T) {
	onBoth(t, func(f *fixture) {
		const window = 300
		config := f.config(withPrefetch(window))
		f.publishBacklog(config, 2*window)
		brokers.SlidingWindow(f.T, func() message.Subscriber { return f.subscriber(config) }, f.topic, window)
	})
}

// The broker's prefetch counts unacked messages, so those behind an unfinished one must be acked singly.
func TestFinishedMessagesPassAnUnfinishedOne(t *testing.T) {
	t.Parallel()
	const events = 350
	for name, open := range map[string]func(f *fixture) message.Subscriber{
		"Subscriber":          func(f *fixture) message.Subscriber { return f.subscriber(f.config(oneShard)) },
		"WatermillSubscriber": func(f *fixture) message.Subscriber { return f.watermillSubscriber(f.watermillConfig(nil)) },
	} {
		t.Run(name, func(t *testing.T) {
			onBoth(t, func(f *fixture) {
				r, publisher := brokers.ReadAhead(f, open(f), f.topic, brokers.DefaultWindow), f.publisher(f.config(oneShard))
				require.NoError(f, publisher.Publish(f.topic, brokers.Series("a", events)...))
				r.WantPayloadsFromTo(1, 1)
				for n := 2; n <= events; n++ {
					r.WantPayloadsFromTo(n, n)[0].Ack()
				}
				r.Stop()

				// Duplicates may follow it: a busy quorum queue drops the last acks of a channel that closes.
				brokers.ReadAhead(f, open(f), f.topic, brokers.DefaultWindow).WantPayloadsFromTo(1, 1)
			})
		})
	}
}

// The procedure is that of docs/brokers/rabbitmq.md, with a backlog.
func TestChangingThePrefetchKeepsOrder(t *testing.T) {
	onEither(t, func(f *fixture) {
		f.publishBacklog(f.config(oneShard), 400)
		initial := f.readAhead(f.config(oneShard))
		inFlight := initial.WantPayloadsFromTo(1, 100)
		initial.ExpectNothing() // The reader's larger window does not change the prefetch.
		brokers.AckBackward(inFlight[:10])
		initial.Stop()

		raised := f.readAhead(f.config(withPrefetch(200)))
		raised.WantPayloadsFromTo(11, 210)
		raised.Stop()

		lowered := f.readAhead(f.config(withPrefetch(20)))
		for n := 11; n <= 210; n++ { // One instance works through the old prefetch.
			lowered.WantPayloadsFromTo(n, n)[0].Ack()
		}
		lowered.Stop()
		f.readAhead(f.config(withPrefetch(20))).WantPayloadsFromTo(211, 230)
	})
}

func TestInstanceWithAnotherPrefetchWaits(t *testing.T) {
	onEither(t, func(f *fixture) {
		config := f.config(withPrefetch(10))
		f.publishBacklog(config, 1)
		subscriber := f.subscriber(config)
		stop := async.Background(f.Context(), func(ctx context.Context) { // an instance with the default prefetch
			f.with(func(ch *amqp.Channel) {
				for async.Pause(ctx, poll) {
					_ = ch.Publish(f.topic+".group", "members", false, false, amqp.Publishing{
						Type: "here", CorrelationId: "other", Headers: amqp.Table{"prefetch": int64(100)},
					})
				}
			})
		})
		defer stop()
		r := brokers.ReadAhead(f, subscriber, f.topic, brokers.DefaultWindow)
		r.AwaitWarning("Config.Prefetch 10 and another has 100")
		for range 3 {
			r.ExpectNothing()
		}
		require.ErrorContains(f, subscriber.Ready(f.Context()), "Config.Prefetch")
		stop()
		r.WantPayloadsFromTo(1, 1)

		f.readAhead(f.config(oneShard)).AwaitWarning("Config.Prefetch 100 and another has 10,")
	})
}

func TestPrefetchedPayloadIsNotCopiedAndSurvivesChanges(t *testing.T) {
	onBoth(t, func(f *fixture) {
		config := f.config(oneShard)
		f.publishBacklog(config, 1)
		r := f.readAhead(config)
		first := r.WantPayloadsFromTo(1, 1)[0]
		first.Nack()
		second := r.WantPayloadsFromTo(1, 1)[0]
		require.Same(f, &first.Payload[0], &second.Payload[0])

		second.Payload[0] = 'x' // as a decorator that decrypts in place
		second.Nack()
		r.WantPayloadsFromTo(1, 1)
	})
}
