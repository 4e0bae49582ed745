package kafkashard

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// newIdleMember returns a member without a client, which has been assigned two partitions.
func newIdleMember(t *testing.T) (*member, *prefetch.Subscriptions) {
	subscriptions := &prefetch.Subscriptions{}
	_, sub, err := subscriptions.Begin(t.Context(), "orders", 0)
	require.NoError(t, err)
	t.Cleanup(sub.Close)
	sub.Logger = watermill.NopLogger{}
	m := &member{
		Subscription: sub, topic: "orders", idle: time.NewTimer(time.Hour),
		monitor: &monitor{}, poller: &longPoller{assigned: map[int32]bool{}},
	}
	m.assigned(t.Context(), nil, map[string][]int32{"orders": {0, 1}})
	return m, subscriptions
}

func TestPartitionThatEndsTwiceLowersTheShareOnce(t *testing.T) {
	t.Parallel()
	m, subscriptions := newIdleMember(t)
	for range 2 {
		m.end([]int32{0}, nil)
		require.EqualValues(t, 1, subscriptions.Problems()[0].OwnShards)
	}
}

func TestErrorOfAnEarlierSessionDoesNotMakeAMemberUnready(t *testing.T) {
	t.Parallel()
	m, subscriptions := newIdleMember(t)
	failure := &kgo.ErrGroupSession{Err: kerr.CoordinatorNotAvailable}
	m.complain(failure)
	require.NoError(t, subscriptions.Ready())

	m.lost(t.Context(), nil, map[string][]int32{"orders": {0, 1}})
	m.complain(failure)
	require.ErrorIs(t, subscriptions.Ready(), kerr.CoordinatorNotAvailable)
}
