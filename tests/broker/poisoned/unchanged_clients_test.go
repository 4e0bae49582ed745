package poisoned_test

import (
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// The dead letters of watermill-amqp's own subscriber do not name their queue, so the operator must.
func TestRequeueOnWatermillsOwnClientsGivesNoHandlerAnotherTopicsEvent(t *testing.T) {
	on(t, []setUp{{services.AMQP, config}}, func(base *rig) {
		r, logger := new(*base), watermill.NopLogger{}
		r.publisher = testdb.Must(watermillamqp.NewPublisher(r.amqpConfig(), logger))(r)
		r.subscriber = testdb.Must(watermillamqp.NewSubscriber(r.amqpConfig(), logger))(r)
		r.Cleanup(func() { require.NoError(r, errors.Join(r.publisher.Close(), r.subscriber.Close())) })
		topics := map[string]string{"reserve": "orders", "restock": "returns", "release": "cancellations"}
		var isRepaired atomic.Bool
		handled := make(chan string, 100)
		router := message.NewDefaultRouter(logger)
		router.AddMiddleware(ownHandling(r, nil)...)
		for handler, topic := range topics {
			router.AddConsumerHandler(handler, topic, r.subscriber, func(msg *message.Message) error {
				if !isRepaired.Load() {
					return errBroken
				}
				handled <- handler + " got " + msg.UUID
				return nil
			})
		}
		routers.Run(r, router)
		for _, topic := range topics {
			require.NoError(r, r.publisher.Publish(topic, event(topic, "7")))
		}
		r.await("the dead letters", func() bool { return len(r.list(r.poisonTopic)) == len(topics) })
		isRepaired.Store(true)

		refusal := r.poisonedFails("requeue", "--error", errBroken.Error(), "--to-queue", "cancellations_stock", "--yes")
		require.Contains(r, refusal, "3 topics")
		require.Len(r, r.list(r.poisonTopic), len(topics))

		page := testdb.Must(os.ReadFile("../../../docs/reference/poisoned.md"))(r)
		printed := regexp.MustCompile(`(?m)^poisoned (requeue .*--to-queue \S+)`).FindSubmatch(page)
		require.NotNil(r, printed)
		for handler, topic := range topics {
			line := strings.NewReplacer("stock-reserve", handler, "orders_reserve", topic+"_stock", r.poisonTopic, r.poisonTopic+"_stock").
				Replace(string(printed[1]))
			cmd := exec.CommandContext(r.Context(), testdb.Must(poisonedProgram())(r), strings.Fields(line+" --yes")...)
			cmd.Env = []string{"BROKER_URL=" + r.url, "POISONED_TOPIC=" + r.poisonTopic}
			r.runAndWantExit(0, cmd)
			r.await("the requeued event", func() bool { return len(handled) > 0 })
			require.Equal(r, handler+" got "+topic, <-handled)
		}
		require.Empty(r, r.list(r.poisonTopic))
	})
}
