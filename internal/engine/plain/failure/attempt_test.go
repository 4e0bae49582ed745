package failure_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// splitMessage handles 16 parts of a message at once. The first error cancels the other parts, as with errgroup. Combine
// gets the parts' errors in the order in which they were returned.
func splitMessage(combine func(...error) error) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx, cancel := context.WithCancel(msg.Context())
			defer cancel()
			var parts sync.WaitGroup
			var mu sync.Mutex
			var failures []error
			for i := range 16 {
				parts.Go(func() {
					if _, err := next(message.NewMessageWithContext(ctx, fmt.Sprint("part ", i), nil)); err != nil {
						mu.Lock()
						defer mu.Unlock()
						failures = append(failures, err)
						cancel()
					}
				})
			}
			parts.Wait()
			return nil, combine(failures...)
		}
	}
}

// onlyFirstPartRuns delays the other parts of [splitMessage] until they are cancelled.
func onlyFirstPartRuns(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if msg.UUID != "part 0" {
			<-msg.Context().Done()
		}
		return next(msg)
	}
}

func TestPartThatCancelsTheOthersDecidesWhatBecomesOfASplitMessage(t *testing.T) {
	t.Parallel()
	rejected := errors.New("rejected")
	for returns, combine := range map[string]func(...error) error{
		"the first error": cmp.Or[error],
		"all errors":      errors.Join,
		"only a text":     func(all ...error) error { return errors.New(all[0].Error()) },
	} {
		for name, test := range map[string]struct {
			err           error
			poisonedAfter int // attempts, or 0 if the message waits
		}{
			"permanent error": {middleware.Permanent(rejected), 1},
			"ordinary error":  {rejected, 6},
			"outage":          {deduplicator.ErrUnavailable, 0},
		} {
			t.Run(name+"/returns "+returns, func(t *testing.T) {
				onServiceWithStore(t, func(s *service, store *deduplicator.Store) {
					deduplication := testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(s)
					s.startAndSendFirst(failsWith(test.err), s.failureHandling(), splitMessage(combine), onlyFirstPartRuns, deduplication)
					time.Sleep(30 * time.Second)
					if test.poisonedAfter == 0 {
						require.Greater(s, int(s.calls.Load()), 6)
						require.Zero(s, s.poisoned.Load())
						return
					}
					require.EqualValues(s, test.poisonedAfter, s.calls.Load())
					require.EqualValues(s, 1, s.poisoned.Load())
				})
			})
		}
	}
}

// keyOfPart is the UUID, except that the first part of [splitMessage] turns out to have no key after a second.
func keyOfPart(msg *message.Message) (string, error) {
	if msg.UUID == "part 0" {
		time.Sleep(time.Second)
		return "", middleware.Permanent(errors.New("the part has no key"))
	}
	return msg.UUID, nil
}

// A handler that calls an API marks each of its client's errors as an outage, including a cancellation.
func TestCancelledPartThatReportsAnOutageDoesNotMakeABadMessageWait(t *testing.T) {
	onServiceWithStore(t, func(s *service, store *deduplicator.Store) {
		deduplication := testdb.Must(middleware.NewDeduplication(store, keyOfPart, quiet))(s)
		s.startAndSendFirst(func(msg *message.Message) error {
			return fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, hangs(msg))
		}, s.failureHandling(), splitMessage(errors.Join), deduplication)
		time.Sleep(30 * time.Second)
		require.NotZero(s, s.calls.Load(), "no part has reached the handler")
		require.EqualValues(s, 1, s.poisoned.Load())
	})
}

func TestSplitMessageWaitsInAnOutageAlthoughABadPartWasSkipped(t *testing.T) {
	skipBadParts := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if _, err := next(msg); !middleware.IsPermanent(err) {
				return nil, err
			}
			return nil, nil
		}
	}
	onServiceWithStore(t, func(s *service, store *deduplicator.Store) {
		deduplication := testdb.Must(middleware.NewDeduplication(store, keyOfPart, quiet))(s)
		s.startAndSendFirst(func(*message.Message) error {
			time.Sleep(2 * time.Second)
			return deduplicator.ErrUnavailable
		}, s.failureHandling(), splitMessage(errors.Join), skipBadParts, deduplication)
		time.Sleep(30 * time.Second)
		require.Zero(s, s.poisoned.Load())
		require.Greater(s, int(s.calls.Load()), 6)
	})
}
