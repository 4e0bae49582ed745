package kafka_test

import (
	"context"
	"strconv"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestOutboxResendsOnlyRefusedRecords(t *testing.T) {
	t.Parallel()
	const outputs, refused, maxBytes = 1000, 4, 16 << 10
	config, topic := config(t), unique("topic")
	config.Shards = 1
	config.Options = append(config.Options, kgo.ProducerBatchMaxBytes(maxBytes))
	pub, db := publisher(t, config), testdb.Open(t, testdb.SQLite)
	store := testdb.Must(deduplicator.Open(t.Context(), db))(t)
	outbox := deduplicator.NewOutbox(store, ordering.NewPublisher(pub, config.Key), deduplicator.OutboxLogger(watermill.NopLogger{}))
	messages := make([]*message.Message, outputs)
	for i := range messages {
		messages[i] = event(strconv.Itoa(i), "")
		if i%(outputs/refused) == 200 {
			messages[i].Payload = make([]byte, 2*maxBytes)
		}
	}
	tx := testdb.Must(db.BeginTx(t.Context(), nil))(t)
	require.NoError(t, outbox.Publish(t.Context(), tx, topic, messages...))
	require.NoError(t, tx.Commit())

	stop := async.Background(t.Context(), func(ctx context.Context) { _ = outbox.Run(ctx) })
	defer stop()
	testdb.Await(t, db, refused, "SELECT COUNT(*) FROM output_messages")
	last := event("last", "")
	require.NoError(t, pub.Publish(topic, last))
	received := take(t, subscribe(t, config, topic), outputs-refused+1)
	require.Equal(t, last.UUID, received[outputs-refused].UUID, "the topic has duplicates")
}
