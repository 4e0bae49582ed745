package sqlshard_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// noGroup is the group of a client that only publishes.
const noGroup = ""

func TestReadAheadFollowsTheWindow(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const window = 1000
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, series("a", 2*window)...))
		brokers.SlidingWindow(k.T, func() message.Subscriber { return k.subscriber(k.config("group")) }, topic, window)
	})
}

func TestReadAheadIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		config, messages := k.config("group"), series("a", 5)
		config.PrefetchBytes = 35_000
		for i, size := range []int{10_000, 10_000, 10_000, 50_000, 10} {
			messages[i].Metadata.Set("padding", strings.Repeat("x", size))
		}
		require.NoError(k, k.publisher(config).Publish(topic, messages...))
		r := brokers.ReadAhead(k, k.subscriber(config), topic, 1000)
		for _, together := range [][2]int{{1, 3}, {4, 4}, {5, 5}} {
			inFlight := r.WantPayloadsFromTo(together[0], together[1])
			r.ExpectNothing()
			brokers.AckBackward(inFlight)
		}
	})
}

func TestSlowMessageDoesNotDelayLaterOnes(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		publisher := k.publisher(k.config(noGroup))
		r := brokers.ReadAhead(k, k.subscriber(k.config("group")), topic, brokers.DefaultWindow)
		for i, msg := range series("a", 3) {
			require.NoError(k, publisher.Publish(topic, msg))
			r.WantPayloadsFromTo(i+1, i+1)
			time.Sleep(600 * time.Millisecond) // The last one is published after the turn's first second.
		}
	})
}
