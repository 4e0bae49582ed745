package failover_test

import (
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// readmeMode has the README's middlewares instead of the plugin.
const readmeMode = "readme"

// addMiddlewares adds the README's set-up, with an outbox for the returned messages.
func (s *service) addMiddlewares(
	router *message.Router, store *deduplicator.Store, broker *aheadtest.Broker, users []message.HandlerMiddleware,
) {
	outbox := deduplicator.NewOutbox(store, s.published,
		deduplicator.OutboxName("returned"), deduplicator.OutboxLogger(router.Logger()))
	router.AddPlugin(outbox.Plugin)
	logger := middleware.Logger(router.Logger())
	retry := middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Millisecond})
	router.AddMiddleware(must(middleware.NewFailureHandling(store, repairer{broker}, broker, "events.poison", retry, logger))(s.t))
	router.AddMiddleware(users...)
	router.AddMiddleware(
		must(middleware.NewPartitioning(ordering.FromMetadata("entity"), middleware.Concurrency(2*shards), logger))(s.t),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), middleware.Outbox(outbox), logger))(s.t),
	)
}

// repairer stands for a poison queue and its operator. It puts each dead letter back at once, without its fault.
type repairer struct{ broker *aheadtest.Broker }

func (r repairer) Publish(_ string, deadLetters ...*message.Message) error {
	for _, msg := range deadLetters {
		event, err := strconv.Atoi(msg.UUID)
		if err != nil {
			return err
		}
		r.broker.Add(event%shards, healthyMessage(event))
	}
	return nil
}

func (repairer) Close() error { return nil }

// awaitOverlap sends events until the middlewares have run several of a shard at once.
func (s *service) awaitOverlap() {
	s.t.Helper()
	for try := 0; !s.overlap.IsSeen(); try++ {
		if try == 20 {
			s.t.Fatal("the middlewares run no entities of a shard in parallel")
		}
		s.sendWave()
		s.awaitAcks()
	}
}
