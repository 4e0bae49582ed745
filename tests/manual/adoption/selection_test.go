package adoption_test

import (
	"errors"
	"regexp"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

func TestHandlerThatIsNotYetProtectedKeepsItsPoisonQueue(t *testing.T) {
	t.Parallel()
	a, q := newApp(t), make(queue)
	router, poisonQueue := a.Router(t), gochannel.NewGoChannel(gochannel.Config{}, nil)
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(a.Store, poisonQueue, nil, "poison", middleware.Logger(a.Logger)))(t),
		testdb.Must(middleware.NewDeduplication(a.Store, app.Key, middleware.Handlers("another")))(t),
	)
	attempts := 0
	q.consume(t, router, func(*message.Message) error {
		if attempts++; attempts == 100 { // Give up, so that the test ends.
			return nil
		}
		return middleware.Permanent(errors.New("a bad event"))
	})

	q.deliverNumbered(t, "order", 1)
	require.Equal(t, 1, attempts)
	require.Contains(t, a.Log(), "Message poisoned")
}

func TestAdvisedCheckOfTheLogFindsAMisspeltHandler(t *testing.T) {
	t.Parallel()
	const check = `Handler is protected.* guards=[^=]*deduplication`
	for spelling, wantRuns := range map[string]int{handlerName: 1, "stok": 2} {
		t.Run(spelling, func(t *testing.T) {
			a, q, runs := newApp(t), make(queue), 0
			router, logged := a.Router(t), middleware.Logger(a.Logger)
			router.AddMiddleware(
				testdb.Must(middleware.NewPartitioning(app.Entity, middleware.Handlers(handlerName), logged))(t),
				testdb.Must(middleware.NewDeduplication(a.Store, app.Key, middleware.Handlers(spelling), logged))(t),
			)
			q.consume(t, router, func(*message.Message) error { runs++; return nil })

			q.deliverNumbered(t, "order", 1, 1)
			require.Equal(t, wantRuns, runs)
			require.Equal(t, runs == 1, regexp.MustCompile(check).MatchString(a.Log()), "the check passes")
		})
	}
}
