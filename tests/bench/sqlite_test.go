package bench_test

import (
	"database/sql"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// BenchmarkSQLiteWriters lets 16 shards compete for SQLite's write lock. By default they sleep and try again, and with
// MaxTransactions(1) they queue. It reports the rates, and the median over the rounds of the slowest message's time.
func BenchmarkSQLiteWriters(b *testing.B) {
	b.ReportMetric(0, "ns/op")
	slowest := map[string][]float64{}
	setup := func(name, against string, maxTransactions int) contender {
		return contender{name, against, func() float64 {
			rate, longest := drainOnSQLite(b, scaled(b, 1600), maxTransactions)
			slowest[name] = append(slowest[name], longest.Seconds()*1000)
			return rate
		}}
	}
	compareRates(b, headlineRounds(b), setup("default", "", 0), setup("one", "default", 1))
	for name, times := range slowest {
		b.ReportMetric(median(times), "ms-slowest-"+name)
	}
}

func drainOnSQLite(b *testing.B, messages, maxTransactions int) (rate float64, slowest time.Duration) {
	db := testdb.Must(sql.Open("sqlite", testdb.SQLiteDSN(filepath.Join(b.TempDir(), "shop.db"), 10*time.Second)))(b)
	defer func() { _ = db.Close() }()
	db.SetMaxIdleConns(shards + 4)
	testdb.Exec(b, db, "CREATE TABLE effects (id text)")
	store := testdb.Must(deduplicator.Open(b.Context(), db, deduplicator.MaxTransactions(maxTransactions)))(b)

	var mu sync.Mutex
	timed := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			started := time.Now()
			outputs, err := next(msg)
			mu.Lock()
			defer mu.Unlock()
			slowest = max(slowest, time.Since(started))
			return outputs, err
		}
	}
	broker, router := aheadtest.New(shards), message.NewDefaultRouter(watermill.NopLogger{})
	quiet := middleware.Logger(watermill.NopLogger{})
	router.AddMiddleware(timed, testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), quiet))(b))
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES (?)", msg.UUID)
		return err
	})
	defer routers.Run(b, router)()

	started := time.Now()
	for i := range messages {
		broker.Add(i%shards, message.NewMessage(watermill.NewUUID(), nil))
	}
	broker.Wait()
	rate = float64(messages) / time.Since(started).Seconds()
	testdb.Want(b, db, messages, "SELECT COUNT(*) FROM effects")
	return rate, slowest
}
