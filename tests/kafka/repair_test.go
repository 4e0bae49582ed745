package kafka_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// Once the progress group's offsets have expired, discarded dead letters are listed again.
func TestRepairAsksKafkaToKeepItsProgressForDecades(t *testing.T) {
	t.Parallel()
	cluster := fake(t)
	config := configFor(cluster.ListenAddrs())
	letter := event("a", "1")
	letter.Metadata[envelope.PoisonedReason], letter.Metadata[envelope.PoisonedTopic] = "broken", "orders"
	require.NoError(t, publisher(t, config).Publish("poison", letter))
	var milliseconds atomic.Int64
	cluster.ControlKey(kmsg.OffsetCommit.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		milliseconds.Store(request.(*kmsg.OffsetCommitRequest).RetentionTimeMillis)
		return nil, nil, false
	})

	queue, err := broker.NewPoisonQueue("kafka://"+config.Brokers[0], broker.Config{Group: config.Group}, "poison",
		broker.PoisonOptions{ProgressGroup: "progress"})
	require.NoError(t, err)
	discarded, err := queue.Discard(t.Context(), nil, broker.RepairOptions{})
	require.NoError(t, err)
	require.Equal(t, 1, discarded)
	const year = 365 * 24 * time.Hour
	require.EqualValues(t, 100, milliseconds.Load()/year.Milliseconds(), "years")
}
