package poisoned_test

import (
	"path/filepath"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestDeadLettersOfEarlierReleasesNeedATarget(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, release baseline.Release) {
		program := sync.OnceValues(func() (string, error) { return buildReleased(t, release), nil })
		for _, s := range []setUp{shardsOn4, kafka} {
			r := newRig(t, s)
			r.createTopics(r.topic, r.poisonTopic)
			require.NoError(r, r.publisher.Publish(r.topic, event("1", "order-7"), event("2", "order-7"), event("3", "order-7")))
			r.runAndWantExit(0, r.command(program, r.topic))
			r.discardAll(r.topic) // Kafka keeps what the service has read.
			published := r.list(r.poisonTopic)[0].Message.Metadata[ordering.PublishedAtMetadata]

			require.Contains(r, r.poisonedFails("requeue", "--all", "--yes"), "--to-group")
			if r.isKafka() { // The test's own offsets on the topic make it a reader.
				require.Contains(r, r.poisonedFails("requeue", "--all", "--yes", "--all-groups"), "--partitioner")
				r.runPoisonedCommand("requeue", "--handler", "reserve", "--yes", "--all-groups", "--partitioner", "murmur2")
			} else {
				r.runPoisonedCommand("requeue", "--handler", "reserve", "--yes", r.toReader())
			}
			require.Equal(r, "123", r.joinedUUIDs(r.topic))
			first := r.list(r.topic)[0]
			require.Equal(r, "order-7", first.Key)
			require.Equal(r, published, first.Message.Metadata[ordering.PublishedAtMetadata])
			require.Empty(r, r.list(r.poisonTopic))
		}
	}
	check(t, baseline.Release23)
	if need.Long() {
		check(t, baseline.Format2)
	}
}

func buildReleased(t *testing.T, release baseline.Release) (path string) {
	source, err := filepath.Abs("testdata/released/main.go")
	require.NoError(t, err)
	path = filepath.Join(t.TempDir(), "service")
	baseline.Go(t, release.SharedCheckout(t), "build", "-ldflags=-s -w", "-o", path, source)
	return path
}

// Watermill's own publishers write such dead letters, and poison queues can still hold some of this library's.
func TestDeadLettersWithoutAKeyDoNotReturnAsOneEntity(t *testing.T) {
	on(t, []setUp{shardsOn4, kafka}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		for _, key := range [][]byte{nil, []byte(envelope.NoEntity)} {
			fields := r.failed(message.NewMessage("", nil)).Metadata
			if key != nil {
				fields[ordering.PartitionKeyMetadata] = string(key)
			}
			record, publishing := &kgo.Record{Topic: r.poisonTopic, Key: key}, amqp.Publishing{Headers: amqp.Table{}}
			for field, value := range fields {
				record.Headers = append(record.Headers, kgo.RecordHeader{Key: field, Value: []byte(value)})
				publishing.Headers[field] = value
			}
			if r.isKafka() {
				require.NoError(r, r.kafkaClient().ProduceSync(r.Context(), record).FirstErr())
			} else {
				require.NoError(r, r.channel().Publish(r.poisonTopic, "", false, false, publishing))
			}
		}
		r.await("the dead letters", func() bool { return len(r.list(r.poisonTopic)) == 2 })
		r.requeueAll()
		requeued := r.list(r.topic)
		require.Len(r, requeued, 2)
		for _, letter := range requeued {
			require.NotContains(r, letter.Message.Metadata, ordering.PartitionKeyMetadata)
			require.NotContains(r, letter.Message.Metadata, kafkashard.KeyMetadata)
		}
	})
}

func TestReleasedCommandAndTodaysContinueEachOther(t *testing.T) {
	released := releasedCommand(t)
	on(t, []setUp{shardsOn4, kafka}, func(r *rig) {
		r.createAndPoison1234()
		r.poisonEachCharacter("5678")
		r.runAndWantExit(0, r.command(released, "discard", "2", "--yes"))
		r.runPoisonedCommand("discard", "4", "7", "--yes")
		r.runPoisonedCommand("requeue", "1")
		r.runAndWantExit(0, r.command(released, "discard", "6", "--yes"))
		require.Equal(r, "358", r.joinedUUIDs(r.poisonTopic))
		r.runAndWantExit(0, r.command(released, "requeue", "--all", "--yes"))
		require.Zero(r, r.requeueAll())
		require.Equal(r, "1358", r.joinedUUIDs(r.topic))
	})
}

// Today's dead letters say that their handler keeps an order, which the last release's command must respect.
func TestReleasedCommandRequeuesTheDeadLettersOfTodaysService(t *testing.T) {
	released := releasedCommand(t)
	on(t, []setUp{shardsOn4, kafka}, func(r *rig) {
		s := r.startPartitioned()
		require.NoError(r, r.publisher.Publish(r.topic, event("1", "order-7"), event("2", "order-7")))
		s.repairAfterDeadLetters(2)
		require.Contains(r, r.runAndWantExit(0, r.command(released, "list")), "order-7")
		r.runAndWantExit(1, r.command(released, "requeue", "--all", "--yes"))
		require.Len(r, r.list(r.poisonTopic), 2)
		r.runAndWantExit(0, r.command(released, "requeue", "--all", "--yes", "--any-order"))
		require.Equal(r, "12", s.next().UUID+s.next().UUID)
		require.Empty(r, r.list(r.poisonTopic))
	})
}
