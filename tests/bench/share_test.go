//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// BenchmarkSlowRetries measures healthy throughput beside 60 held messages whose retries take 3 s, on PostgreSQL with a
// pool of 10 and a broker in memory. "x-held" is its ratio to the same traffic without them.
func BenchmarkSlowRetries(b *testing.B) {
	compare := func(name string, healthy sharing) {
		b.Run(name, func(b *testing.B) {
			held := healthy
			held.slowRetries = 60
			compareRates(b, 1, healthy.contender(b, "healthy", ""), held.contender(b, "held", "healthy"))
		})
	}
	compare("shards", sharing{shards: shards})
	compare("concurrency", sharing{shards: 1, option: middleware.Concurrency(8)})
}

// BenchmarkDeadCustomer measures healthy throughput while one customer with 10% of the traffic refuses connections, with
// BreakerKey and otherwise as BenchmarkSlowRetries. "x-dead" is its ratio to the traffic of healthy customers alone.
func BenchmarkDeadCustomer(b *testing.B) {
	compare := func(name string, healthy sharing) {
		b.Run(name, func(b *testing.B) {
			dead := healthy
			dead.deadCustomer = true
			compareRates(b, rounds(b), healthy.contender(b, "healthy", ""), dead.contender(b, "dead", "healthy"))
		})
	}
	key := middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata["customer"] })
	compare("single", sharing{shards: shards, key: key})
	compare("groups", sharing{shards: shards, key: key, option: middleware.Groups(50)})
}

// sharing is a handler that always has a backlog of healthy messages, each of its own entity under KeepOrder.
type sharing struct {
	shards       int
	option, key  middleware.PluginOption
	slowRetries  int
	deadCustomer bool // It sends runs of 20 messages.
}

func (s sharing) contender(b *testing.B, name, against string) contender {
	return contender{name, against, func() float64 { return s.rate(b) }}
}

var errConnectionRefused = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connection refused")}

func (s sharing) rate(b *testing.B) float64 {
	b.ReportMetric(0, "ns/op")
	db := testdb.Open(b, testdb.PGX)
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	testdb.Exec(b, db, "CREATE TABLE done (id text PRIMARY KEY)")
	ctx, cancel := context.WithCancel(b.Context())
	var done, retries atomic.Int64
	broker, router := aheadtest.New(s.shards), message.NewDefaultRouter(watermill.NopLogger{})
	store := testdb.Must(deduplicator.Open(ctx, db))(b)
	retry := middleware.Retry(middleware.RetryPolicy{})
	if s.slowRetries > 0 { // They are always due.
		retry = middleware.Retry(middleware.RetryPolicy{MaxBackoff: time.Second})
	}
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("entity"),
		middleware.KeepOrder(ordering.FromMetadata("entity")), retry, s.option, s.key))
	router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
		switch customer := msg.Metadata["customer"]; {
		case customer == "slow" && middleware.Attempt(msg.Context()) == 1:
			return middleware.Permanent(errConnectionRefused)
		case customer == "slow":
			retries.Add(1)
			async.Pause(ctx, 3*time.Second)
			return context.DeadlineExceeded
		case customer == "dead":
			return errConnectionRefused
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO done VALUES ($1)", msg.UUID)
		middleware.AfterCommit(msg.Context(), func() { done.Add(1) })
		return err
	})
	defer routers.Run(b, router)()
	defer cancel()
	s.startRetries(b, db, broker, &retries)

	sent, healthy := 0, int64(0)
	feed := func(d time.Duration) sample {
		for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(pollInterval) {
			for ; healthy < done.Load()+10_000; sent++ {
				customer := strconv.Itoa(sent % 100)
				if s.deadCustomer && sent/s.shards%200 >= 180 {
					customer = "dead"
				} else {
					healthy++
				}
				broker.Add(sent%s.shards, saleOf(customer, sent))
			}
		}
		return sample{time.Now(), int(done.Load())}
	}
	first := feed(warmUp)
	return feed(scaled(b, 10*time.Second)).rateSince(first)
}

// startRetries returns when the held messages have begun to take what an idle handler gives them.
func (s sharing) startRetries(b *testing.B, db *sql.DB, broker *aheadtest.Broker, retries *atomic.Int64) {
	if s.slowRetries == 0 {
		return
	}
	for i := range s.slowRetries {
		broker.Add(0, saleOf("slow", i))
	}
	broker.Wait()
	testdb.Exec(b, db, "UPDATE held_messages SET reason = 'failed', due_at = now() + interval '2 seconds'")
	require.Eventually(b, func() bool { return retries.Load() > 0 }, patience, pollInterval)
}

func saleOf(customer string, number int) *message.Message {
	entity := customer + "-" + strconv.Itoa(number)
	msg := message.NewMessage(entity, nil)
	msg.Metadata = message.Metadata{"customer": customer, "entity": entity, ordering.PartitionKeyMetadata: entity}
	return msg
}
