package sqlshard_test

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A Publish that is slow to commit holds up later ones to its shard, so no reader
// passes over its messages.
func TestLateCommitIsNotSkipped(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		ctx, entities, pub := k.Context(), entities(), k.publisher(k.config(""))
		messages := k.subscribe("group")

		// The slow one has stored in the first shard and waits for the last.
		lock, err := k.db.BeginTx(ctx, nil)
		require.NoError(k, err)
		_, err = lock.ExecContext(ctx, "UPDATE sqlshard_shards SET last_offset = last_offset WHERE topic = '"+topic+"' AND shard = "+strconv.Itoa(shards-1)) // the key: MySQL locks all that it reads
		require.NoError(k, err)
		published := make(chan error, 2)
		go func() { published <- pub.Publish(topic, event(entities[0], "1"), event(entities[shards-1], "other")) }()
		require.Eventually(k, func() bool {
			tx, err := k.db.BeginTx(ctx, nil)
			require.NoError(k, err)
			defer tx.Rollback() //nolint:errcheck // it has changed nothing
			var last int
			return tx.QueryRowContext(ctx, "SELECT last_offset FROM sqlshard_shards WHERE topic = '"+topic+"' AND shard = 0 FOR UPDATE NOWAIT").Scan(&last) != nil
		}, patience, 20*time.Millisecond, "the first shard is not locked")

		go func() { published <- pub.Publish(topic, event(entities[0], "2")) }()
		select {
		case msg := <-messages:
			require.FailNow(k, "delivered before the one that was published earlier", "%s", msg.Payload)
		case err := <-published:
			require.FailNow(k, "stored behind an offset that is not committed", "%v", err)
		case <-time.After(300 * time.Millisecond):
		}
		require.NoError(k, lock.Rollback())
		require.NoError(k, <-published)
		require.NoError(k, <-published)
		got := k.take(messages, 3)
		require.Less(k, slices.Index(got, "1"), slices.Index(got, "2"))
	})
}

// stepOf returns an event's step. On MySQL, sqlshard sends its commits as statements.
func stepOf(e sqlhook.Event) sqlhook.Step {
	switch {
	case e.Query != "COMMIT":
		return e.Step
	case e.Step == sqlhook.Statement:
		return sqlhook.Commit
	}
	return sqlhook.CommitDone
}

// The answer to the commit is lost, before the database has it or after: Publish says
// that it does not know.
func TestLostCommitOfPublish(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		for step, stored := range map[sqlhook.Step]int{sqlhook.Commit: 0, sqlhook.CommitDone: 1} {
			var armed atomic.Bool
			config := k.config("")
			config.DB = testdb.Hook(k, config.DB, func(_ context.Context, e sqlhook.Event) error {
				if stepOf(e) == step && armed.CompareAndSwap(true, false) {
					return sqlhook.ErrCut
				}
				return nil
			})
			pub, topic, msg := k.publisher(config), "topic-"+strconv.Itoa(stored), event("a", "")
			armed.Store(true)
			var failed *ordering.PublishError
			require.ErrorAs(k, pub.Publish(topic, msg), &failed)
			require.Equal(k, []string{msg.UUID}, failed.Unknown)
			require.Equal(k, stored, k.count("SELECT COUNT(*) FROM sqlshard_messages WHERE topic = ?", topic))
			require.NoError(k, pub.Publish(topic, msg))
		}
	})
}

// A machine vanishes while it publishes. Nobody could publish to that shard for hours, until the server missed it.
func TestPublisherVanishes(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		gone := *k
		if k.driver.Name == testdb.MySQL.Name {
			gone.server = k.server.With(k.T, "wait_timeout", "15")
		}
		config, committing, end := gone.config(""), make(chan struct{}), make(chan struct{})
		config.PublishTimeout = time.Hour
		var armed atomic.Bool
		config.DB = testdb.Hook(k, config.DB, func(_ context.Context, e sqlhook.Event) error {
			if stepOf(e) == sqlhook.Commit && armed.Load() {
				close(committing)
				<-end
			}
			return nil
		})
		pub, published := k.publisher(config), make(chan error)
		armed.Store(true)
		go func() { published <- pub.Publish(topic, event("a", "lost")) }()
		<-committing
		err := k.publisher(k.config("")).Publish(topic, event("a", "1"))
		close(end)
		require.Error(k, <-published)
		require.NoError(k, err)
	})
}

// A Publish has all of its messages stored, or none. What the columns can't keep is refused.
func TestPublishStoresAllOrNothing(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		config, entities := k.config(""), entities()
		pub := k.publisher(config)
		require.NoError(k, pub.Publish(topic, series("a", 250)...))
		with := func(change func(*message.Message)) *message.Message {
			msg := event("a", "")
			change(msg)
			return msg
		}
		for name, msg := range map[string]*message.Message{
			"long UUID":     with(func(m *message.Message) { m.UUID = strings.Repeat("u", 256) }),
			"UUID with NUL": with(func(m *message.Message) { m.UUID = "\x00" }),
			"binary value":  with(func(m *message.Message) { m.Metadata.Set("a", "\xff") }),
			"binary field":  with(func(m *message.Message) { m.Metadata.Set("\xff", "a") }),
		} {
			require.ErrorIs(k, pub.Publish(topic, event("a", "fine"), msg), ordering.ErrInvalidMessage, name)
		}
		require.ErrorIs(k, pub.Publish("two words", event("a", "")), ordering.ErrInvalidOption)

		// Somebody has the last shard for longer than PublishTimeout.
		tx, err := k.db.BeginTx(k.Context(), nil)
		require.NoError(k, err)
		_, err = tx.ExecContext(k.Context(), "UPDATE sqlshard_shards SET last_offset = last_offset WHERE topic = '"+topic+"' AND shard = "+strconv.Itoa(shards-1)) // the key: MySQL locks all that it reads
		require.NoError(k, err)
		config.PublishTimeout = 500 * time.Millisecond
		first, last := event(entities[0], ""), event(entities[shards-1], "")
		var failed *ordering.PublishError
		require.ErrorAs(k, k.publisher(config).Publish(topic, first, last), &failed)
		require.Equal(k, []string{first.UUID, last.UUID}, failed.Unsent)
		require.NoError(k, tx.Rollback())
		require.Equal(k, 250, k.count("SELECT COUNT(*) FROM sqlshard_messages"))
	})
}

// Many instances may start at the same time, some of them with another number of shards. One
// number wins, and the others are refused.
func TestShards(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const each = 3
		errs := make(chan error)
		for i := range 2 * each {
			config := k.config("group")
			config.Shards = shards * (1 + i%2)
			sub := k.subscriber(config)
			go func() { errs <- sub.SubscribeInitialize(topic) }()
		}
		refused := 0
		for range 2 * each {
			if err := <-errs; err != nil {
				require.ErrorIs(k, err, ordering.ErrShards)
				refused++
			}
		}
		require.Equal(k, each, refused)
		n := k.count("SELECT COUNT(*) FROM sqlshard_shards")
		require.Contains(k, []int{shards, 2 * shards}, n)
		require.Equal(k, n, k.count("SELECT COUNT(*) FROM sqlshard_groups"))

		config := k.config("")
		config.Shards = n + 1
		require.ErrorIs(k, k.publisher(config).Publish(topic, event("a", "")), ordering.ErrShards)
		config.Shards = 0
		require.NoError(k, k.publisher(config).Publish(topic, event("a", "")))
		require.NoError(k, k.publisher(config).Publish("new", event("a", "")))
		require.Equal(k, 8, k.count("SELECT COUNT(*) FROM sqlshard_shards WHERE topic = 'new'"))
	})
}

// Somebody deletes a topic, to be rid of old messages. A publisher that had used it failed until it was restarted.
func TestDeletedTopicIsCreatedAgain(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		pub := k.publisher(k.config(""))
		require.NoError(k, pub.Publish(topic, event("a", "old")))
		k.exec("DELETE FROM sqlshard_shards")
		k.exec("DELETE FROM sqlshard_messages")
		require.ErrorContains(k, pub.Publish(topic, event("a", "new")), "the next Publish creates it")
		require.NoError(k, pub.Publish(topic, event("a", "new")))
		require.Equal(k, shards, k.count("SELECT COUNT(*) FROM sqlshard_shards"))
	})
}

// MySQL ends the connection of a client that sends more than it takes: the error was "connection reset by peer".
func TestMessageIsTooLarge(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		pub, large := k.publisher(k.config("")), event("a", "")
		large.Payload = make([]byte, 17<<20)
		if k.driver.Name == testdb.MySQL.Name {
			large.Payload = make([]byte, k.count("SELECT @@max_allowed_packet"))
			err := pub.Publish(topic, large)
			require.ErrorIs(k, err, ordering.ErrInvalidMessage)
			require.ErrorContains(k, err, "max_allowed_packet")
			large.Payload = large.Payload[:len(large.Payload)-64<<10]
		}
		require.NoError(k, pub.Publish(topic, large))
	})
}
