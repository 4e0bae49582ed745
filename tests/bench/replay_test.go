//go:build unix

package bench_test

import (
	"database/sql"
	"path/filepath"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

const replayedBacklog = 8000

// BenchmarkReplay reads a topic of which every message is a duplicate, as after a reset of the group's offsets. The
// library and the hand-written code use the same driver.
func BenchmarkReplay(b *testing.B) {
	for _, place := range places {
		b.Run(place.name, func(b *testing.B) {
			from := kafkaBacklog(b, place.partitions, min(place.backlog, replayedBacklog))
			compareReplays(b, replayFromKafka(b, from, workload.Config{Distance: place.distance}))
		})
	}
	b.Run("mariadb", func(b *testing.B) {
		compareReplays(b, replayFromKafka(b, kafkaBacklog(b, shards, replayedBacklog), workload.Config{MariaDB: true}))
	})
	b.Run("sqlite", func(b *testing.B) { compareReplays(b, replayOnSQLite(b)) })
}

// replay runs once, and returns the duplicates a second.
type replay func(workload.Mode) float64

func compareReplays(b *testing.B, run replay) {
	in := func(mode, against workload.Mode) contender {
		return contender{string(mode), string(against), func() float64 { return run(mode) }}
	}
	compareRates(b, headlineRounds(b),
		in(workload.Middleware, workload.HandWritten), in(workload.HandWritten, ""), in(workload.Plugin, workload.HandWritten))
}

func replayFromKafka(b *testing.B, from *topic, config workload.Config) replay {
	original := consumeOnce(b, from, config.MariaDB)
	return func(mode workload.Mode) float64 {
		config.Mode = mode
		return original.replay(config)
	}
}

// consumeOnce returns a finished trial that has the keys of a whole topic.
func consumeOnce(b *testing.B, from *topic, onMariaDB bool) *trial {
	config := grouped
	config.MariaDB = onMariaDB
	t := startTrial(b, from, config)
	defer t.stop()
	t.drain()
	return t
}

// replay reads the topic of t again, in a new trial with the keys of t. It returns the duplicates a second.
func (t *trial) replay(config workload.Config) float64 {
	b := t.b
	config.Replayed = t.topic.healthy
	again := newTrial(b, t.topic, config)
	defer func() { _ = again.db.Close() }() // The idle connections of all rounds would add up.
	testdb.Must(deduplicator.Open(b.Context(), again.db))(b)
	schema := t.config.Group // A trial's schema and consumer group have the same name.
	testdb.Exec(b, again.db, "INSERT INTO processed_messages SELECT * FROM "+schema+".processed_messages")
	again.service = startService(b, again.config)
	defer again.stop()
	rate := again.service.number()
	require.Zero(b, again.count(countEffects)+again.count("SELECT COUNT(*) FROM held_messages"), "duplicates applied or held")
	return rate
}

// replayOnSQLite uses a broker in memory. It has one shard, or the hand-written code would mostly wait for the write lock.
func replayOnSQLite(b *testing.B) replay {
	b.ReportMetric(0, "ns/op")
	db := testdb.Must(sql.Open("sqlite", testdb.SQLiteDSN(filepath.Join(b.TempDir(), "shop.db"), 10*time.Second)))(b)
	b.Cleanup(func() { _ = db.Close() })
	testdb.Exec(b, db, "CREATE TABLE effects (id text)")
	store := testdb.Must(deduplicator.Open(b.Context(), db))(b)
	messages := new(workload.Stream).Next(scaled(b, replayedBacklog))

	run := func(mode workload.Mode, options ...middleware.PluginOption) float64 {
		broker, router := aheadtest.New(1), message.NewDefaultRouter(watermill.NopLogger{})
		handler := func(msg *message.Message) error { return insertEffect(middleware.Tx(msg.Context()), msg) }
		switch mode {
		case workload.Plugin:
			router.AddPlugin(plugin(store, options...))
		case workload.Middleware:
			quiet := middleware.Logger(watermill.NopLogger{})
			router.AddMiddleware(testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(b))
		default:
			handler = func(msg *message.Message) error { return deduplicateOnSQLite(db, msg) }
		}
		router.AddConsumerHandler("stock", "orders", broker, handler)
		defer routers.Run(b, router)()
		started := time.Now()
		for _, msg := range messages {
			broker.Add(0, msg.Copy())
		}
		broker.Wait()
		rate := float64(len(messages)) / time.Since(started).Seconds()
		testdb.Want(b, db, len(messages), "SELECT COUNT(*) + (SELECT COUNT(*) FROM held_messages) FROM effects")
		return rate
	}
	run(workload.Plugin, groups)
	return func(mode workload.Mode) float64 { return run(mode) }
}

func insertEffect(tx *sql.Tx, msg *message.Message) error {
	_, err := tx.ExecContext(msg.Context(), "INSERT INTO effects VALUES (?)", msg.UUID)
	return err
}

func deduplicateOnSQLite(db *sql.DB, msg *message.Message) error {
	const insert = "INSERT INTO processed_messages (consumer_name, message_key, processed_at)" +
		" VALUES ('stock', ?, CURRENT_TIMESTAMP) ON CONFLICT DO NOTHING"
	return sqldb.InTx(msg.Context(), db, nil, func(tx *sql.Tx) error {
		result, err := tx.ExecContext(msg.Context(), insert, msg.UUID)
		if err != nil {
			return err
		}
		if inserted, err := result.RowsAffected(); inserted == 0 {
			return err
		}
		return insertEffect(tx, msg)
	})
}
