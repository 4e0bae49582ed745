package kafkashard

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

func TestOnlyAKnownTopicThatStaysMissingIsALoss(t *testing.T) {
	t.Parallel()
	log := logs.NewRecorder()
	history := topicHistory{sub: prefetch.Subscription{Logger: log}, topic: "orders"}
	miss := func(looks int) {
		for range looks {
			history.noteMissing(true)
		}
	}
	miss(2 * missesOfDeleted)
	require.Empty(t, log.Errors(), "it has never existed")

	history.observe(topicID{1}, 2)
	for range 2 {
		miss(missesOfDeleted - 1)
		history.noteMissing(false)
	}
	require.Empty(t, log.Errors(), "brokers have restarted")

	miss(2 * missesOfDeleted)
	require.Len(t, log.Errors(), 1)
}
