package sqlshard_test

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

const highestAckedOffset = "SELECT COALESCE(MAX(acked_offset), 0) FROM sqlshard_groups"

// A running subscriber restores its group's rows, so they can outlive the topic whatever the operator deletes.
func TestRecreatedTopicIsReadByAGroupThatHasOutlivedIt(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		log := logs.NewRecorder()
		messages := testdb.Must(brokers.Open(sqlshard.NewSubscriber(k.config("group"), log))(k).Subscribe(k.Context(), topic))(k)
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, series("a", 5)...))
		k.take(messages, 5)
		testdb.Await(k, k.db, 5, highestAckedOffset)

		k.exec("DELETE FROM sqlshard_messages")
		k.exec("DELETE FROM sqlshard_groups")
		testdb.Await(k, k.db, 5, highestAckedOffset) // The group has returned.
		k.exec("DELETE FROM sqlshard_shards")

		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, series("a", 6)...))
		require.Equal(k, []string{"1"}, k.take(messages, 1))
		require.Empty(k, log.Errors())
	})
}

func TestRecreatedTopicKeepsTheMessagesThatHaveOutlivedIt(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, series("a", 2)...))
		k.exec("DELETE FROM sqlshard_shards")
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, event("a", "3")))
		require.Equal(k, []string{"1", "2", "3"}, k.take(k.subscribe("group"), 3))
	})
}

func TestTurnThatOutlivesItsTopicSkipsNoNewMessage(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		old, recreated := event("a", "old"), series("a", 2)
		recreated[0].UUID = old.UUID
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, old))
		messages := k.subscribe("group")
		running := k.receive(messages)

		k.exec("DELETE FROM sqlshard_messages")
		k.exec("DELETE FROM sqlshard_shards")
		require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, recreated...))
		running.Ack()
		require.Equal(k, []string{"1"}, k.take(messages, 1))
	})
}

// A group gets ahead if somebody resets the shard's offset, or if an earlier release creates the topic again.
func TestGroupThatIsAheadOfItsShardIsLoggedAndCanBeRepaired(t *testing.T) {
	t.Parallel()
	for _, ahead := range []string{"running", "stopped"} {
		t.Run(ahead, func(t *testing.T) {
			t.Parallel()
			onEach(t, func(k *kit) {
				var hasCleaned atomic.Bool
				config, log := k.config("running"), logs.NewRecorder()
				config.DB = testdb.Hook(k, config.DB, func(_ context.Context, e sqlhook.Event) error {
					if strings.Contains(e.Query, "MIN(acked_offset)") {
						hasCleaned.Store(true)
					}
					return nil
				})
				require.NoError(k, k.subscriber(k.config(ahead)).SubscribeInitialize(topic))
				k.exec("UPDATE sqlshard_groups SET acked_offset = 50")
				require.NoError(k, k.publisher(k.config(noGroup)).Publish(topic, event("a", "1")))
				messages := testdb.Must(brokers.Open(sqlshard.NewSubscriber(config, log))(k).Subscribe(k.Context(), topic))(k)
				if ahead == "stopped" {
					k.take(messages, 1)
					messages = nil
				}

				wait.Until(k, "the log to name the group", func() bool {
					return slices.ContainsFunc(log.Errors(), func(e logs.Entry) bool {
						return strings.Contains(e.Err.Error(), `consumer group "`+ahead+`" is ahead of shard`)
					})
				})
				require.False(k, hasCleaned.Load(), "the cleaning has run")

				k.exec("UPDATE sqlshard_groups SET acked_offset = 0 WHERE consumer_group = ?", ahead)
				if messages == nil {
					messages = k.subscribe(ahead)
				}
				require.Equal(k, []string{"1"}, k.take(messages, 1))
			})
		})
	}
}
