package broker_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// deploy runs a new instance of the service, whose failure handling and handler each have a subscriber.
func (s *service) deploy(forFailures, forHandler message.Subscriber) (stop func()) {
	router, log := message.NewDefaultRouter(watermill.NopLogger{}), middleware.Logger(s.log)
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(s.store, s.publisher, forFailures, s.topic+".poison", log))(s.t),
		testdb.Must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), log))(s.t))
	router.AddConsumerHandler("stock", s.topic, forHandler, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects DEFAULT VALUES")
		return err
	})
	return routers.Run(s.t, router)
}

func TestServiceThatMovesToASecondGroupWaitsUntilItKeepsItsPoisonQueue(t *testing.T) {
	t.Parallel()
	for _, move := range []string{"resharding", "blue and green"} {
		t.Run(move, func(t *testing.T) {
			t.Parallel()
			rabbit := server{url: brokerURL(t, services.AMQP4)}
			s := newService(t, rabbit, setUp{})
			open := func(config broker.Config) *broker.Subscriber {
				_, subscriber := openClients(t, rabbit, config)
				return subscriber
			}
			first, second := s.setUp.broker, broker.Config{Group: "second", Shards: 1}
			if move == "resharding" {
				second.Shards = 2
			}
			t.Cleanup(func() {
				rabbitmq.Drop(t, rabbit.url, s.topic, second.Shards, second.Group)
				rabbitmq.Drop(t, rabbit.url, s.topic+".poison", second.Shards, second.Group)
			})
			stop := s.deploy(s.subscriber, s.subscriber)
			s.publishFor("a")
			testdb.Await(t, s.db, 1, "SELECT COUNT(*) FROM effects")
			stop()

			mistaken := open(second)
			stop = s.deploy(mistaken, mistaken)
			s.publishFor("a")
			wait.Until(t, "the refusal", func() bool { return len(s.log.linesWith("belongs to the service")) > 0 })
			stop()
			refusal := strings.Join(s.log.linesWith("belongs to the service"), "\n")
			require.Contains(t, refusal, `"`+first.Group+`": if this is the same service, give NewFailureHandling a subscriber with that`)
			testdb.Want(t, s.db, 1, "SELECT COUNT(*) FROM effects")

			if owner := open(first); move == "resharding" {
				s.deploy(owner, open(second))
			} else {
				s.deploy(owner, testdb.Must(owner.ForGroup(second.Group))(t))
			}
			testdb.Await(t, s.db, 2, "SELECT COUNT(*) FROM effects")
		})
	}
}
