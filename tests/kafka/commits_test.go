package kafka_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

func TestRefusedOffsetCommitsAreLoggedOnce(t *testing.T) {
	t.Parallel()
	onFranz := func(config kafkashard.Config, log watermill.LoggerAdapter) (message.Subscriber, error) {
		return kafkashard.NewSubscriber(config, log)
	}
	onSarama := func(config kafkashard.Config, log watermill.LoggerAdapter) (message.Subscriber, error) {
		settings := kafkashard.SubscriberConfig(config.Brokers, config.Group)
		return kafkashard.NewWatermillSubscriber(settings, kafkashard.WatermillOptions{}, log)
	}
	for name, test := range map[string]struct {
		open      func(kafkashard.Config, watermill.LoggerAdapter) (message.Subscriber, error)
		refusal   *kerr.Error
		wantLines int
	}{
		"franz-go":                {onFranz, kerr.UnknownServerError, 1},
		"franz-go in a rebalance": {onFranz, kerr.RebalanceInProgress, 0},
		"sarama":                  {onSarama, kerr.UnknownServerError, 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster, log := fake(t), logs.NewRecorder()
			config := configFor(cluster.ListenAddrs())
			require.NoError(t, publisher(t, config).Publish("orders", event("a", "1")))
			sub := brokers.Open(test.open(config, log))(t)
			refusals := cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.OffsetCommit}, Err: test.refusal, Count: -1})
			defer refusals.Remove()

			take(t, testdb.Must(sub.Subscribe(t.Context(), "orders"))(t), 1)
			require.Eventually(t, func() bool { return refusals.Hits() >= 4 }, patience, 10*time.Millisecond)

			lines := slices.DeleteFunc(log.Errors(), func(e logs.Entry) bool {
				return !errors.Is(e.Err, test.refusal) && !errors.Is(e.Err, sarama.KError(test.refusal.Code))
			})
			require.Len(t, lines, test.wantLines)
		})
	}
}
