package prefetch_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

// troubled is a subscription under a reader, in fake time.
type troubled struct {
	prefetch.Subscription
	all prefetch.Subscriptions
	log *logs.Recorder
}

func withTroubled(t *testing.T, test func(t *testing.T, s *troubled)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &troubled{log: logs.NewRecorder()}
		ctx, _ := prefetch.NewReader(t.Context())
		var err error
		_, s.Subscription, err = s.all.Begin(ctx, "orders", 0)
		require.NoError(t, err)
		defer s.Close()
		s.Logger = s.log
		test(t, s)
	})
}

func (s *troubled) problems() prefetch.Problems { return s.all.Problems()[0] }

var errStandstill = errors.New("no leader")

func TestStandstillIsAStallOnceItIsSeenAgainAfterItsGrace(t *testing.T) {
	withTroubled(t, func(t *testing.T, s *troubled) {
		s.Missing(nil)
		s.NoteStandstill(0, errStandstill, time.Minute)
		time.Sleep(time.Hour)
		require.False(t, s.problems().IsStalled, "it may have ended unseen")

		for range 2 {
			s.NoteStandstill(0, errStandstill, time.Minute)
			s.NoteStandstill(1, errStandstill, time.Minute)
		}
		require.True(t, s.problems().IsStalled)
		require.Equal(t, []logs.Entry{{Msg: "Shard is not read", Err: errStandstill, Fields: map[string]any{}}}, s.log.Errors())
		require.NoError(t, s.all.Ready(), "a restart would not end it")

		s.EndStandstill(1)
		require.True(t, s.problems().IsStalled)
		s.EndStandstills(func(shard int) bool { return shard == 1 })
		require.False(t, s.problems().IsStalled)
	})
}

func TestStandstillsOfDifferentCausesOrTimesDoNotAddUp(t *testing.T) {
	withTroubled(t, func(t *testing.T, s *troubled) {
		s.NoteStandstill(0, errors.New("an open transaction"), time.Hour)
		time.Sleep(10 * time.Minute)
		for range 3 {
			s.NoteStandstill(0, errStandstill, time.Minute)
			time.Sleep(50 * time.Second)
			s.NoteStandstill(0, errStandstill, time.Minute)
			s.EndStandstill(0)
		}
		require.Empty(t, s.log.Errors())
	})
}

func TestEachLossIsLoggedAndReportedForFifteenMinutes(t *testing.T) {
	withTroubled(t, func(t *testing.T, s *troubled) {
		for losses := range 2 {
			require.False(t, s.problems().HasLoss)
			s.ReportLoss("the queue has been deleted")
			require.Len(t, s.log.Errors(), losses+1)
			time.Sleep(14 * time.Minute)
			require.True(t, s.problems().HasLoss)
			time.Sleep(time.Minute)
		}
	})
}

func TestSubscriptionThatStandsAsideIsNotUnreadyAndHasNoShare(t *testing.T) {
	withTroubled(t, func(t *testing.T, s *troubled) {
		s.SetGroup("stock")
		s.SetOwnShards(3)
		s.SetAllShards(8)
		require.Equal(t, prefetch.Problems{Topic: "orders", Group: "stock", IsUnready: true, OwnShards: 3, AllShards: 8}, s.problems())
		s.Reader.StandAside(true)
		require.Equal(t, prefetch.Problems{Topic: "orders", Group: "stock"}, s.problems())
	})
}

// A user's fake can embed one of the module's subscribers without setting it, and override the methods that it needs.
func TestSubscriberThatEmbedsANilSubscriberHasNoSubscriptions(t *testing.T) {
	t.Parallel()
	type subscriber struct{ prefetch.Link }
	type wrapper struct{ *subscriber }
	subscriptions := new(prefetch.Subscriptions)
	require.Same(t, subscriptions, prefetch.SubscriptionsOf(wrapper{&subscriber{prefetch.LinkTo(subscriptions)}}))
	require.Nil(t, prefetch.SubscriptionsOf(wrapper{}))
}
