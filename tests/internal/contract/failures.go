package contract

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// PoisonDeadline is the ack deadline for [RunFailureHandling]. A message that misses it is poisoned, so it leaves room
// for a busy machine.
const PoisonDeadline = 5 * time.Second

// RunFailureHandling runs the contract of middleware.NewFailureHandling on each row.
func RunFailureHandling(t *testing.T, table []Row) {
	for _, row := range table {
		t.Run(row.Name, func(t *testing.T) {
			t.Parallel()
			row.isPlain = true
			s := Start(t, row)
			_ = t.Run("duplicates", s.testDuplicates) &&
				t.Run("retries", s.testRetries) &&
				t.Run("database outage", s.TestOutage) &&
				t.Run("shutdown in a pause", s.testShutdownInPause) &&
				t.Run("poison", s.testPoison)

			s.Stop()
			testdb.Want(t, s.DB, 0, "SELECT count(*) - count(DISTINCT (entity, number)) FROM effects")
		})
	}
}

// plainRouter poisons to the topic Out, which no scenario of this file needs for outputs.
func (s *Service) plainRouter(t *testing.T, publisher message.Publisher, subscriber message.Subscriber) *message.Router {
	t.Helper()
	if s.row.CannotCreate {
		subscriber = nil
	}
	logger := middleware.Logger(s.Logger)
	retry := middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: time.Millisecond})
	router := s.Router(t)
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(s.Store, publisher, subscriber, s.Out, retry, logger))(t),
		testdb.Must(middleware.NewPartitioning(app.Entity, logger))(t),
		testdb.Must(middleware.NewDeduplication(s.Store, app.Key, logger))(t),
	)
	return router
}

func (s *Service) testRetries(t *testing.T) {
	s.On("flaky", 1, func(msg *message.Message) ([]*message.Message, error) {
		if middleware.Attempt(msg.Context()) < 3 {
			return nil, errors.New("try again")
		}
		return nil, nil
	})
	s.Publish(t, "flaky", 1, 2)
	s.WantEffects(t, "flaky", 1, 2)
}

func (s *Service) testShutdownInPause(t *testing.T) {
	var waits atomic.Bool
	s.On("restarted", 2, func(*message.Message) ([]*message.Message, error) {
		waits.Store(true)
		return nil, deduplicator.ErrUnavailable
	})
	s.Publish(t, "restarted", 1, 2, 3)
	app.Await(t, "the handler", waits.Load)
	s.Stop()
	s.On("restarted", 2, nil)
	s.Start(t)
	s.WantEffects(t, "restarted", 1, 2, 3)
}

// testPoison reads the poison topic only after the failure, so the Pub/Sub must have kept the dead letter.
func (s *Service) testPoison(t *testing.T) {
	require.NotContains(t, s.Log(), "Message poisoned")
	s.On("failing", 1, func(*message.Message) ([]*message.Message, error) { return nil, errors.New("unknown\nproduct") })
	failed := s.Publish(t, "failing", 1)[0]
	if !s.row.StoresNothing {
		app.Await(t, "the dead letter", func() bool { return strings.Contains(s.Log(), "Message poisoned") })
	}
	await := s.readDeadLetters(t)
	letter := await(failed)
	require.Equal(t, failed.Payload, letter.Payload)
	require.Contains(t, letter.Metadata[watermillmw.ReasonForPoisonedKey], "product")
	require.Equal(t, s.In, letter.Metadata[watermillmw.PoisonedTopicKey])
	require.Empty(t, s.Effects(t, "failing"))

	s.On("failing", 1, nil)
	requeued := message.NewMessage(watermill.NewUUID(), letter.Payload) // A FIFO queue drops a repeated UUID.
	requeued.Metadata = letter.Metadata
	require.NoError(t, s.producer.Publish(s.In, requeued))
	s.WantEffects(t, "failing", 1)

	if s.row.Deadline == PoisonDeadline {
		s.On("hanging", 1, func(msg *message.Message) ([]*message.Message, error) {
			<-msg.Context().Done()
			return nil, msg.Context().Err()
		})
		await(s.Publish(t, "hanging", 1)[0])
		s.Publish(t, "next", 1)
		s.WantEffects(t, "next", 1)
	}
}

// readDeadLetters returns a function that waits for the dead letter of an event.
func (s *Service) readDeadLetters(t *testing.T) func(event *message.Message) *message.Message {
	var letters sync.Map
	reader := s.Router(t)
	reader.AddConsumerHandler("poison", s.Out, testdb.Must(s.Clients.Subscriber())(t), func(msg *message.Message) error {
		letters.Store(msg.UUID, msg.Copy())
		return nil
	})
	routers.Run(t, reader)
	return func(event *message.Message) (letter *message.Message) {
		app.Await(t, "the poison topic", func() (found bool) {
			stored, _ := letters.Load(event.UUID)
			letter, found = stored.(*message.Message)
			return found
		})
		return letter
	}
}
