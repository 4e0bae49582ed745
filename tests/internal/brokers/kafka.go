package brokers

import (
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// QuietExpiryLimit is how long a test waits for a new kafkashard.Subscriber to report expired records that no record
// follows. The report usually takes seconds. But if Kafka takes over a second to return the committed offsets, the
// subscriber's long poll begins without them, and only its check every five minutes finds the loss.
const QuietExpiryLimit = 6 * time.Minute

// AwaitLeaders waits until every partition of a new Kafka topic serves requests. Creation returns before that, and
// sarama's clients retry for less than a second.
func AwaitLeaders(t testing.TB, addresses []string, topic string) {
	t.Helper()
	client, err := sarama.NewClient(addresses, sarama.NewConfig())
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		partitions, err := client.Partitions(topic)
		require.NoError(t, err)
		for _, partition := range partitions {
			_, err := client.GetOffset(topic, partition, sarama.OffsetNewest)
			require.NoError(t, err)
		}
	}, time.Minute, 20*time.Millisecond)
}
