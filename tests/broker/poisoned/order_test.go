package poisoned_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

var noLog = middleware.Logger(watermill.NopLogger{})

// startPartitioned runs a recorder whose handler is partitioned by order.
func (r *rig) startPartitioned(options ...middleware.PartitioningOption) *recorder {
	return r.startRecorderBehind(defaultHandling, testdb.Must(middleware.NewPartitioning(byOrder, append(options, noLog)...))(r))
}

func TestEventThatLaterOnesMayHaveOvertakenIsRequeuedOnlyWithAnyOrder(t *testing.T) {
	on(t, []setUp{shardsOn4, kafka}, func(r *rig) {
		s := r.startPartitioned()
		require.NoError(r, r.publisher.Publish(r.topic, event("added", "order-7"), event("other", "order-8")))
		s.repairAfterDeadLetters(2)
		refusal := r.poisonedFails("requeue", "--all", "--yes")
		for _, part := range []string{`entity "order-7"`, `entity "order-8"`, "add --any-order"} {
			require.Contains(r, refusal, part)
		}
		require.Contains(r, r.poisonedFails("requeue", "added", "--yes", "--unset", "subscriber_poisoned", r.toReader()), "--any-order")
		require.Len(r, r.list(r.poisonTopic), 2)

		r.runPoisonedCommand("requeue", "added", "--any-order")
		require.Equal(r, "added", s.next().UUID)
	})
}

func TestEventOfAHandlerWithoutPartitioningIsRequeuedOnlyWithAnyOrder(t *testing.T) {
	on(t, []setUp{shardsOn4}, func(r *rig) {
		s := r.startRecorderBehind(defaultHandling)
		require.NoError(r, r.publisher.Publish(r.topic, event("added", "order-7")))
		s.repairAfterDeadLetters(1)
		require.Contains(r, r.poisonedFails("requeue", "--all", "--yes"), "add --any-order")

		r.runPoisonedCommand("requeue", "--all", "--yes", "--any-order")
		require.Equal(r, "added", s.next().UUID)
	})
}

func TestHandlerWithAnyOrderNeedsNoFlagForARequeue(t *testing.T) {
	on(t, []setUp{shardsOn4}, func(r *rig) {
		s := r.startPartitioned(middleware.AnyOrder())
		require.NoError(r, r.publisher.Publish(r.topic, event("added", "order-7")))
		s.repairAfterDeadLetters(1)
		require.Equal(r, 1, r.requeueAll())
	})
}

func TestRequeueKeepsEachEventInThePartitionThatItsProducerHasChosen(t *testing.T) {
	on(t, []setUp{kafka, {services.Kafka, watermillClients}}, func(r *rig) {
		const orders = 10
		s, moving := r.startRecorder(), 0
		producer := brokers.Open(kafkashard.NewPublisher(kafkashard.Config{
			Brokers: r.brokers(), Key: byOrder, Partitioner: ordering.FNV1aPartitioner,
		}, nil))(r)
		for i := range orders {
			order := fmt.Sprint("order-", i)
			require.NoError(r, producer.Publish(r.topic, event(order, order)))
			if ordering.Shard(order, shards) != ordering.FNV1aPartitioner.Shard(order, shards) {
				moving++
			}
		}
		require.NotZero(r, moving, "the partitioners agree on every order")
		s.repairAfterDeadLetters(orders)

		requeued, err := r.poisonQueue().Requeue(r.Context(), nil, broker.RepairOptions{})
		require.ErrorContains(r, err, "--partitioner")
		require.Equal(r, orders-moving, requeued)
		r.runPoisonedCommand("requeue", "--all", "--yes", "--partitioner", "fnv1a")
		for range orders {
			msg := s.next()
			require.Equal(r, fmt.Sprint(ordering.FNV1aPartitioner.Shard(msg.UUID, shards)), msg.Metadata[kafkashard.PartitionMetadata])
		}
	})
}

// startLagging runs a service whose offset stays at the event "slow" until finish is closed. So a restart would deliver
// the poisoned event "behind" again, but not the poisoned event "passed".
func (r *rig) startLagging(finish <-chan struct{}) (*rig, *message.Router) {
	r.adjust = func(c *broker.Config) { c.Shards = 1 }
	r = r.service("stock", r.url)
	r.createTopics(r.topic, r.poisonTopic)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(ownHandling(r, nil)...)
	router.AddMiddleware(testdb.Must(middleware.NewPartitioning(byOrder, middleware.Concurrency(4), noLog))(r))
	router.AddConsumerHandler("reserve", r.topic, r.subscriber, func(msg *message.Message) error {
		if msg.UUID != "slow" {
			return errBroken
		}
		select {
		case <-finish:
			return nil
		case <-msg.Context().Done():
			return msg.Context().Err()
		}
	})
	routers.Run(r, router)
	require.NoError(r, r.publisher.Publish(r.topic, event("passed", "order-6"), event("slow", "order-7"), event("behind", "order-8")))
	r.await("the dead letters", func() bool { return len(r.list(r.poisonTopic)) == 2 })
	return r, router
}

func TestDeadLetterIsDiscardedOnlyOnceItsGroupHasPassedItsEvent(t *testing.T) {
	on(t, []setUp{kafka}, func(r *rig) {
		finish := make(chan struct{})
		r, _ = r.startLagging(finish)

		require.Contains(r, r.poisonedFails("discard", "behind", "--yes"), "its event would run again after a restart")
		r.await("the group's commit", func() bool {
			_, err := r.poisonQueue().Discard(r.Context(), withUUID("passed"), broker.RepairOptions{})
			return err == nil
		})
		require.Equal(r, "behind", r.joinedUUIDs(r.poisonTopic))
		close(finish)
		r.await("the group's commit", func() bool {
			_, err := r.poisonQueue().Discard(r.Context(), nil, broker.RepairOptions{})
			return err == nil
		})
		require.Empty(r, r.list(r.poisonTopic))
	})
}

func TestDeadLetterOfALaggingGroupIsDiscardedOnceThatGroupIsDeleted(t *testing.T) {
	skipUnlessLong(t) // The router waits for its CloseTimeout.
	on(t, []setUp{kafka}, func(r *rig) {
		r, router := r.startLagging(nil)
		require.NoError(r, router.Close())
		require.Contains(r, r.poisonedFails("discard", "behind", "--yes"), "if the group is gone for good, delete it")

		require.NoError(r, r.admin().DeleteConsumerGroup(r.group))

		// The deleted group is also the one that the command was given, which it takes for a misspelt name.
		progress := r.group + ".poisoned"
		require.Contains(r, r.poisonedFails("discard", "behind", "--yes"), fmt.Sprintf("set --progress-group to %q", progress))
		r.runPoisonedCommand("discard", "behind", "--yes", "--progress-group", progress)
		left := r.runPoisonedCommand("list", "--progress-group", progress)
		require.Contains(r, left, "passed")
		require.NotContains(r, left, "behind")
	})
}
