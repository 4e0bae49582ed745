//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"fmt"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// BenchmarkScheduled schedules on PostgreSQL and publishes to Kafka. Run it with -benchtime 1x. README.md
// describes each row.
func BenchmarkScheduled(b *testing.B) {
	to, other := newKafkaTopic(b, shards), newKafkaTopic(b, shards)
	size := scaled(b, 100_000)

	b.Run("idle", func(b *testing.B) {
		r := newScheduleRig(b, to, size)
		r.db.SetMaxOpenConns(1) // Only a connection itself can flush its statistics.
		r.fill(1, size, "now() + interval '1 day' + i * interval '1 ms'")
		fewRows, fewBytes := r.idle()
		r.fill(size+1, 10*size, "now() + interval '1 day' + i * interval '1 ms'")
		manyRows, manyBytes := r.idle()
		b.ReportMetric(fewRows, "rows/s")
		b.ReportMetric(manyRows, "rows/s-10x")
		b.ReportMetric(manyRows/fewRows, "x-rows")
		b.ReportMetric(fewBytes/1e6, "MB-heap")
		b.ReportMetric(manyBytes/fewBytes, "x-heap")
	})
	b.Run("lateness", func(b *testing.B) {
		r, count := newScheduleRig(b, to, size), scaled(b, 200)
		r.fill(1, size, "now() + interval '1 day'")
		defer r.start()()
		for i := range count { // The shortest delays are stored just before they are due.
			due := time.Now().Truncate(time.Second).Add(time.Duration(1+i%3)*time.Second - time.Microsecond)
			r.commit(delay.WithContext(b.Context(), delay.Until(due)), to.address.Name)
			time.Sleep(73 * time.Millisecond)
		}
		lateness := make([]time.Duration, count)
		for i := range lateness {
			p := <-r.published
			lateness[i] = p.at.Sub(testdb.Must(time.Parse(time.RFC3339, p.due))(b)) - time.Second // It is due at that second's end.
		}
		slices.Sort(lateness)
		b.ReportMetric(lateness[0].Seconds()*1000, "ms-min")
		b.ReportMetric(lateness[count/2].Seconds()*1000, "ms-p50")
		b.ReportMetric(lateness[count*99/100].Seconds()*1000, "ms-p99")
	})
	b.Run("burst", func(b *testing.B) {
		stored, scheduled := newScheduleRig(b, to, size), newScheduleRig(b, to, size)
		stored.fill(1, size, "now()")
		testdb.Exec(b, stored.db, "WITH due AS (DELETE FROM scheduled_messages RETURNING *) INSERT INTO output_messages"+
			" (consumer_name, entity, topic, uuid, metadata, payload, stored_at, due_at)"+
			" SELECT consumer_name, entity, topic, uuid, metadata, payload, stored_at, due_at FROM due ORDER BY id")
		testdb.Exec(b, stored.db, "VACUUM ANALYZE output_messages, scheduled_messages")
		outboxRate, _ := stored.drain(size, other.address.Name)
		scheduled.fill(1, size, "now()")
		rate, longestWait := scheduled.drain(size, other.address.Name)
		b.ReportMetric(outboxRate, "msgs/s-outbox")
		b.ReportMetric(rate, "msgs/s-scheduled")
		b.ReportMetric(rate/outboxRate, "x-outbox")
		b.ReportMetric(longestWait.Seconds(), "s-other-topic")
	})
}

// publication is a message that Kafka has acknowledged.
type publication struct {
	topic, due string
	at         time.Time
}

// scheduleRig is an outbox, and the publisher that reports to it.
type scheduleRig struct {
	message.Publisher
	b         *testing.B
	db        *sql.DB
	topic     string
	outbox    *deduplicator.Outbox
	published chan publication
}

func newScheduleRig(b *testing.B, to *topic, size int) *scheduleRig {
	store := openAlone(b)
	kafka := testdb.Must(kafkashard.NewPublisher(kafkashard.Config{Brokers: to.address.Kafka, Shards: to.address.Shards}, nil))(b)
	b.Cleanup(func() { _ = kafka.Close() })
	r := &scheduleRig{Publisher: kafka, b: b, db: store.DB(), topic: to.address.Name, published: make(chan publication, size)}
	r.outbox = deduplicator.NewOutbox(store, r, deduplicator.OutboxLogger(watermill.NopLogger{}))
	testdb.NoError(b, kafka.Publish(to.address.Name, keyedMessage())) // It connects.
	return r
}

func keyedMessage() *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), nil)
	msg.Metadata.Set(ordering.PartitionKeyMetadata, msg.UUID)
	return msg
}

func (r *scheduleRig) Publish(topic string, messages ...*message.Message) error {
	if err := r.Publisher.Publish(topic, messages...); err != nil {
		return err
	}
	for _, msg := range messages {
		r.published <- publication{topic, msg.Metadata[delay.DelayedUntilKey], time.Now()}
	}
	return nil
}

// fill schedules messages of 10,000 entities in one statement. Due is an expression, which may use their number i.
func (r *scheduleRig) fill(first, last int, due string) {
	testdb.Exec(r.b, r.db, fmt.Sprintf(`INSERT INTO scheduled_messages
		(consumer_name, entity, topic, message_key, uuid, metadata, payload, stored_at, due_at)
		SELECT 'outbox', i %% 10000, $1, i, i, convert_to('{"%s": "' || i %% 10000 || '"}', 'UTF8'),
			convert_to(repeat('x', 100), 'UTF8'), now(), %s
		FROM generate_series(%d, %d) i`, ordering.PartitionKeyMetadata, due, first, last), r.topic)
	testdb.Exec(r.b, r.db, "ANALYZE scheduled_messages") // As autovacuum would within a minute.
}

func (r *scheduleRig) start() (stop func()) {
	return async.Background(r.b.Context(), func(ctx context.Context) {
		if err := r.outbox.Run(ctx); err != nil {
			r.b.Error(err)
		}
	})
}

func (r *scheduleRig) commit(ctx context.Context, topic string) {
	testdb.NoError(r.b, sqldb.InTx(ctx, r.db, nil, func(tx *sql.Tx) error { return r.outbox.Publish(ctx, tx, topic, keyedMessage()) }))
}

// idle returns the rows and index entries of the schedule that a running outbox reads in a second, and the live heap.
func (r *scheduleRig) idle() (rowsPerSecond, heapBytes float64) {
	defer r.start()()
	counterAfter := func(wait time.Duration) int {
		time.Sleep(wait)
		testdb.Exec(r.b, r.db, "SELECT pg_stat_force_next_flush()")
		return testdb.Count(r.b, r.db, "SELECT seq_tup_read + (SELECT SUM(idx_tup_read) FROM pg_stat_user_indexes i"+
			" WHERE i.relid = t.relid) FROM pg_stat_user_tables t WHERE relid = 'scheduled_messages'::regclass")
	}
	const settle, window = 2 * time.Second, 6 * time.Second
	before := counterAfter(settle)
	rows := counterAfter(window) - before
	var memory runtime.MemStats
	runtime.GC()
	runtime.GC() // The first leaves what pools hold.
	runtime.ReadMemStats(&memory)
	return float64(rows) / window.Seconds(), float64(memory.HeapAlloc)
}

// drain returns the rate at which count messages are published, from the start of the outbox. Meanwhile it stores one
// output after the other for another topic, and returns the longest that one waited.
func (r *scheduleRig) drain(count int, otherTopic string) (rate float64, longestWait time.Duration) {
	testdb.NoError(r.b, r.Publisher.Publish(otherTopic, keyedMessage())) // It learns the topic's partitions.
	started := time.Now()
	defer r.start()()
	var storedAt, ended time.Time
	for left := count; left > 0 || !storedAt.IsZero(); {
		if storedAt.IsZero() {
			r.commit(r.b.Context(), otherTopic)
			storedAt = time.Now()
		}
		if p := <-r.published; p.topic == otherTopic {
			longestWait, storedAt = max(longestWait, p.at.Sub(storedAt)), time.Time{}
		} else {
			left, ended = left-1, p.at
		}
	}
	return float64(count) / ended.Sub(started).Seconds(), longestWait
}
