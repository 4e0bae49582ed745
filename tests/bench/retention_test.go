package bench_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// BenchmarkRetention removes 100,000 old keys that grow with time. keys/min is how fast, with the pauses between the
// batches. wal-B/key is what PostgreSQL writes to its log for that and for the vacuum after it, from a checkpoint on.
func BenchmarkRetention(b *testing.B) {
	for _, driver := range testdb.Servers {
		b.Run(driver.Name, func(b *testing.B) { removeKeys(b, driver) })
	}
	b.Run("partitions", func(b *testing.B) { removeKeys(b, testdb.PGX, deduplicator.Partitions()) })
}

func removeKeys(b *testing.B, driver testdb.Driver, opts ...deduplicator.Option) {
	const keys = 100_000
	db, postgres := testdb.Open(b, driver), driver.Dialect == sqldb.PostgreSQL
	store := testdb.Must(deduplicator.Open(b.Context(), db, append(opts, deduplicator.Retention(time.Hour))...))(b)
	logged := func() int { return testdb.Count(b, db, "SELECT CAST(pg_current_wal_insert_lsn() - '0/0' AS bigint)") }
	wal := 0
	for b.Loop() {
		b.StopTimer()
		testdb.Exec(b, db, "INSERT INTO processed_messages (consumer_name, message_key, processed_at) SELECT 'stock', CONCAT('0198c5a1-7d3e-7000-8000-', 100000000000 + i), "+
			driver.Dialect.FromNow(-150*time.Minute)+" FROM "+testdb.Numbers(keys))
		if postgres { // it has statistics of a table with old keys
			testdb.Exec(b, db, "ANALYZE processed_messages; CHECKPOINT")
			wal -= logged()
		}
		b.StartTimer()
		testdb.Must(store.Clean(b.Context(), "stock"))(b)
		b.StopTimer()
		testdb.Want(b, db, 0, "SELECT COUNT(*) FROM processed_messages")
		if postgres {
			testdb.Exec(b, db, "VACUUM processed_messages")
			wal += logged()
		}
		b.StartTimer()
	}
	b.ReportMetric(keys*float64(b.N)/b.Elapsed().Minutes(), "keys/min")
	if postgres {
		b.ReportMetric(float64(wal)/keys/float64(b.N), "wal-B/key")
	}
}
