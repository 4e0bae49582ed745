package prefetch_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

func subscribeTo(ctx context.Context, t *testing.T, s *prefetch.Subscriptions, topic string) (end func()) {
	t.Helper()
	_, sub, err := s.Begin(ctx, topic, 0)
	require.NoError(t, err)
	return sub.Close
}

func TestDeadLettersAreCountedOnlyOnRequestAndWhileAnotherTopicIsRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s prefetch.Subscriptions
		var counters atomic.Int64
		s.SetCounter(func(ctx context.Context, topic string) {
			counters.Add(1)
			defer counters.Add(-1)
			s.NoteDeadLetters(topic, prefetch.DeadLetters{Count: 3}, time.Hour)
			<-ctx.Done()
		})
		wantCounters := func(want int64, when string) {
			t.Helper()
			synctest.Wait()
			require.Equal(t, want, counters.Load(), when)
			_, isKnown := s.DeadLetters("poison")
			require.Equal(t, want > 0, isKnown, when)
		}
		endOrders := subscribeTo(t.Context(), t, &s, "orders")
		wantCounters(0, "without a request")
		s.CountDeadLetters("poison", watermill.NopLogger{})
		s.CountDeadLetters("poison", watermill.NopLogger{})
		endPayments := subscribeTo(t.Context(), t, &s, "payments")
		wantCounters(1, "with two requests and two subscriptions")

		endPoison := subscribeTo(t.Context(), t, &s, "poison")
		wantCounters(0, "while the own group reads the poison topic")
		endPoison()
		var audit prefetch.Group
		audit.Origin.Group = "audit"
		endAudit := subscribeTo(audit.Context(t.Context()), t, &s, "poison")
		wantCounters(1, "while another group reads it")

		endAudit()
		endOrders()
		wantCounters(1, "with one subscription left")
		endPayments()
		wantCounters(0, "after the last subscription")
	})
}

func TestOldCountOfDeadLettersIsNotReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s prefetch.Subscriptions
		s.CountDeadLetters("poison", watermill.NopLogger{})
		defer subscribeTo(t.Context(), t, &s, "orders")()
		s.NoteDeadLetters("poison", prefetch.DeadLetters{Count: 3}, time.Minute)

		time.Sleep(time.Minute - time.Second)
		found, isKnown := s.DeadLetters("poison")
		require.True(t, isKnown)
		require.EqualValues(t, 3, found.Count)
		time.Sleep(time.Second)
		_, isKnown = s.DeadLetters("poison")
		require.False(t, isKnown)
	})
}

func TestOnlyASubscriberThatNeverSubscribesLogsThatItDoesNotCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var idle, stopped prefetch.Subscriptions
		idleLog, stoppedLog := watermill.NewCaptureLogger(), watermill.NewCaptureLogger()
		idle.CountDeadLetters("poison", idleLog)
		stopped.CountDeadLetters("poison", stoppedLog)
		idle.DeadLetters("poison")
		require.Empty(t, idleLog.Captured(), "the service may still be starting")
		subscribeTo(t.Context(), t, &stopped, "orders")()

		for range 3 {
			time.Sleep(time.Minute)
			idle.DeadLetters("poison")
			stopped.DeadLetters("poison")
		}
		require.Len(t, idleLog.Captured()[watermill.InfoLogLevel], 1)
		require.Empty(t, stoppedLog.Captured())
	})
}
