package prefetch_test

import (
	"context"
	"log/slog"
	"strings"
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
		var idleLog, stoppedLog strings.Builder
		idle.CountDeadLetters("poison", watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&idleLog, nil))))
		stopped.CountDeadLetters("poison", watermill.NewSlogLogger(slog.New(slog.NewTextHandler(&stoppedLog, nil))))
		idle.DeadLetters("poison")
		require.Empty(t, idleLog.String(), "the service may still be starting")
		subscribeTo(t.Context(), t, &stopped, "orders")()

		for range 3 {
			time.Sleep(time.Minute)
			idle.DeadLetters("poison")
			stopped.DeadLetters("poison")
		}
		require.Equal(t, 1, strings.Count(idleLog.String(), prefetch.NotCounted))
		require.Empty(t, stoppedLog.String())
	})
}
