package pubsubs_test

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// faultDuration outlasts the ack deadline. No assertion depends on how fast the service recovers.
func (s *service) faultDuration() time.Duration { return s.row.deadline + 3*ackDeadline/2 }

func TestContract(t *testing.T) {
	t.Parallel()
	for _, row := range table {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			s := startService(t, row)
			require.NotContains(t, s.Log(), "Check the set-up")

			// A scenario that fails may leave the topic blocked for the next.
			_ = t.Run("duplicates", s.testDuplicates) &&
				t.Run("holds", s.testHolds) &&
				t.Run("outputs", s.testOutputs) &&
				t.Run("shutdown", s.testShutdown) &&
				t.Run("slow handler", s.testSlowHandler) &&
				t.Run("database outage", s.testOutage)

			s.stop()
			testdb.Want(t, s.DB, 0, "SELECT count(*) - count(DISTINCT (entity, number)) FROM effects")
		})
	}
}

func (s *service) testDuplicates(t *testing.T) {
	s.awaitAcks(t, s.publish(t, "duplicated", 1, 1, 2, 1, 3, 2))
	s.wantEffects(t, "duplicated", 1, 2, 3)
}

func (s *service) testHolds(t *testing.T) {
	s.on("failing", 1, func(*message.Message) ([]*message.Message, error) {
		return nil, middleware.Permanent(errors.New("unknown product"))
	})
	s.awaitAcks(t, s.publish(t, "failing", 1))
	s.awaitAcks(t, s.publish(t, "failing", 2, 1))
	s.publish(t, "healthy", 1)
	s.wantEffects(t, "healthy", 1)
	testdb.Await(t, s.DB, 1, "SELECT count(*) FROM held_messages WHERE reason = 'permanent'")
	require.Empty(t, s.Effects(t, "failing"))

	s.on("failing", 1, nil)
	s.Operate(t, operate.Retry)
	s.AwaitHeld(t, 0)
	require.Equal(t, []int{1, 2}, s.Effects(t, "failing"))
}

func (s *service) testOutputs(t *testing.T) {
	downstream := s.Router(t, s.Plugin())
	downstream.AddConsumerHandler("invoices", s.out, testdb.Must(s.clients.subscriber())(t), s.Handle)
	routers.Run(t, downstream)

	// Each attempt returns another event, so the downstream handler would notice one from a rollback or a duplicate.
	var attempts atomic.Int32
	s.on("ordered", 1, func(*message.Message) ([]*message.Message, error) {
		attempt := int(attempts.Add(1))
		outputs := []*message.Message{app.Event("invoiced", attempt)}
		if attempt == 1 {
			return outputs, errors.New("try again")
		}
		return outputs, nil
	})
	s.awaitAcks(t, s.publish(t, "ordered", 1, 1))
	s.wantEffects(t, "ordered", 1)
	testdb.Await(t, s.DB, 0, "SELECT count(*) FROM output_messages")
	s.wantEffects(t, "invoiced", int(attempts.Load()))
}

func (s *service) testShutdown(t *testing.T) {
	var inFlight atomic.Bool
	release := make(chan struct{})
	s.on("restarted", 2, func(*message.Message) ([]*message.Message, error) {
		inFlight.Store(true)
		<-release
		return nil, nil
	})
	s.publish(t, "restarted", 1, 2, 3, 4, 5)
	app.Await(t, "the handler", inFlight.Load)

	time.AfterFunc(ackDeadline/5, func() { close(release) })
	s.stop()
	if s.row.deadline == 0 { // Otherwise a slow machine may reach the ack deadline first.
		require.Contains(t, s.Effects(t, "restarted"), 2, "the handler in flight must commit")
	}
	s.start(t)
	s.wantEffects(t, "restarted", 1, 2, 3, 4, 5)
}

// testSlowHandler has a handler that is too slow for the ack deadline on every attempt. Where the subscriber abandons
// the message, it can succeed only as a held message, which has no deadline.
func (s *service) testSlowHandler(t *testing.T) {
	s.on("slow", 2, func(msg *message.Message) ([]*message.Message, error) {
		select {
		case <-time.After(s.faultDuration()):
			return nil, nil
		case <-msg.Context().Done():
			return nil, msg.Context().Err()
		}
	})
	s.publish(t, "slow", 1, 2, 3)
	s.wantEffects(t, "slow", 1, 2, 3)
}

func (s *service) testPause(t *testing.T) {
	require.NoError(t, operate.ChangeHandler(t.Context(), s.Store, operate.Pause, handlerName, "test", ""))
	app.Await(t, "the pause", func() bool { return strings.Contains(s.Log(), "paused=true") })
	s.publish(t, "paused", 1, 2, 3)
	time.Sleep(s.faultDuration())
	require.Empty(t, s.Effects(t, "paused"))

	require.NoError(t, operate.ChangeHandler(t.Context(), s.Store, operate.Resume, handlerName, "test", ""))
	s.wantEffects(t, "paused", 1, 2, 3)
}

func (s *service) testOutage(t *testing.T) {
	s.survive(t, "refused", func() { s.database.Refuse(true) }, func() { s.database.Refuse(false) })
}

func (s *service) testUnresponsiveDatabase(t *testing.T) {
	s.survive(t, "stalled", s.database.Stall, s.database.Release)
}

// survive begins a fault in the middle of a batch, between a handler's write and its commit.
func (s *service) survive(t *testing.T, entity string, begin, end func()) {
	t.Helper()
	fault := sync.OnceFunc(func() {
		begin()
		time.AfterFunc(s.faultDuration(), end)
	})
	s.on(entity, 2, func(*message.Message) ([]*message.Message, error) {
		fault()
		return nil, nil
	})
	s.publish(t, entity, 1, 2, 3, 4, 5)
	s.wantEffects(t, entity, 1, 2, 3, 4, 5)
}
