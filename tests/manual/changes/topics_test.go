package changes_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	dryRun        = "poisoned requeue --all --dry-run"
	unreadWarning = "has no consumer now"
)

func TestChangedTopicGetsTheTimersOutputsAndDeadLetters(t *testing.T) {
	onBothBrokers(t, allTables, func(r *rig) {
		shop := releaseWith(newHandler(stock.name, stock.group, writes[ProductSold]("stock"), writes[OrderShipped]("status")))
		r.start(shop.failingIn(stock))
		dead, timers, outputs := r.poison(sold), r.schedule(sold), r.newBatch(sold, "output")
		require.NotContains(r, r.runPoisoned(dryRun), unreadWarning)
		r.send(sold, "backlog", "stock")
		procedure.ChangeTopic.Follow(r.T,
			// Drain the old topic.
			func(string) {
				r.drain(func() {
					r.send(shipped, outputs.label, "status")
					r.fireTimers()
					r.awaitEffects()
				})
			},
			// Redirect the stored messages.
			r.runSQL,
			// Deploy with the new topic.
			func(string) {
				r.topic = "sales"
				r.expectEffects(timers, "stock")
				r.expectEffects(outputs, "stock")
				r.start(shop)
				r.send(sold, "new", "stock")
				r.awaitEffects()
			},
			// Redirect the dead letters.
			func(string) {
				require.Contains(r, r.runPoisoned(dryRun), unreadWarning)
				r.expectEffects(dead, "stock")
				require.NotContains(r, r.runPoisoned(changingSection(r.T, "Redirecting dead letters")), unreadWarning)
			},
			// Delete the old topic.
			func(string) {
				require.Zero(r, r.server.backlog(r.prefix+"orders", r.prefix+stock.group))
				if k, isKafka := r.server.(kafka); isKafka {
					require.NoError(r, k.admin.DeleteTopic(r.prefix+"orders"))
				} else {
					r.server.deleteGroup("orders", stock.group)
				}
			},
		)
		r.resendAndWantEachEffectOnce()
	})
}

func TestDeadLettersFollowTheirHandlerToANewRabbitMQGroup(t *testing.T) {
	t.Parallel()
	r := newRig(t, services.AMQP, testdb.PGX, minimalTables)
	billing := newHandler("billing", "stock-billing", writes[ProductSold]("invoice"))
	r.start(releaseWith(billing).failingIn(billing))
	dead := r.poison(sold)
	r.stopOnceAllIsAcked()
	r.start(releaseWith(newHandler(billing.name, "stock-payments", billing.functions...)))
	require.Contains(r, r.runPoisoned(dryRun), unreadWarning)
	r.expectEffects(dead, "invoice")
	r.runPoisoned(firstSubmatch(t, changingSection(t, "Redirecting dead letters"), "`(poisoned [^`]*--to-group[^`]*)`"))
	r.resendAndWantEachEffectOnce()
}

// The producer stays on watermill-amqp.
func TestMoveFromWatermillAMQPStrandsNoEvent(t *testing.T) {
	t.Parallel()
	r := newRig(t, services.AMQP, testdb.PGX, minimalTables)
	config := watermillamqp.NewDurablePubSubConfig(r.url, watermillamqp.GenerateQueueNameTopicNameWithSuffix("stock"))
	config.Publish.ConfirmDelivery = true
	old := testdb.Must(watermillamqp.NewSubscriber(config, watermill.NopLogger{}))(t)
	r.producer = testdb.Must(watermillamqp.NewPublisher(config, watermill.NopLogger{}))(t)
	t.Cleanup(func() { assert.NoError(t, r.producer.Close()) })
	messages := testdb.Must(old.Subscribe(t.Context(), r.topic))(t)
	r.sendOnce(sold, "backlog", "stock")
	procedure.MoveQueues.Follow(t,
		// Wait until the old queues are empty.
		func(string) {
			for range orders {
				msg := wait.Receive(t, "an event of the old queue", messages)
				testdb.Exec(t, r.db, insertion("stock", testdb.Must(eventID(msg))(t)))
				msg.Ack()
			}
			require.NoError(t, old.Close())
		},
		// Deploy with broker.Open, and delete the old queues.
		func(string) {
			r.start(releaseWith(stock))
			testdb.Must(r.server.(rabbitMQ).channel.QueueDelete("orders_stock", false, false, false))(t)
		},
		// Resume the producers.
		func(string) { r.send(sold, "new", "stock") },
	)
	r.resend()
	r.sendOnce(sold, "behind the rerouted duplicates", "stock")
	r.stopOnceAllIsAcked()
	require.Empty(t, r.deadLetters())
}
