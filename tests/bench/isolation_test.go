//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"math/rand/v2"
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
)

// These benchmarks measure what a slow tenant or lock contention costs, on PostgreSQL and a broker in memory.

var breakerPerCustomer = middleware.BreakerKey(func(msg *message.Message) string { return msg.Metadata["customer"] })

// BenchmarkSlowTenant measures when a retry runs that is due after 1 s, as the longest of five. "s-beside" is beside a
// tenant with 300 held messages whose calls take 10 s, and "s-healthy" without that tenant.
func BenchmarkSlowTenant(b *testing.B) {
	b.ReportMetric(0, "ns/op")
	const limit = 30 * time.Second
	reportDelay(b, "healthy", longestRetry(b, 0, limit).Seconds(), limit)
	reportDelay(b, "beside", longestRetry(b, 300, limit).Seconds(), limit)
}

func longestRetry(b *testing.B, held int, limit time.Duration) (longest time.Duration) {
	const callTime, retries = 10 * time.Second, 5
	db := testdb.Open(b, testdb.PGX)
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	ctx, cancel := context.WithCancel(b.Context())
	var isSlow atomic.Bool // Until then its calls fail at once, so that the backlog is held quickly.
	retried := make(chan struct{}, retries)
	broker := aheadtest.New(1)
	defer consumeSales(b, db, broker, func(msg *message.Message) error {
		switch {
		case msg.Metadata["customer"] == "slow":
			if isSlow.Load() {
				async.Pause(ctx, callTime)
			}
			return context.DeadlineExceeded
		case middleware.Attempt(msg.Context()) == 1:
			return middleware.RetryAfter(errConnectionRefused, time.Second)
		}
		retried <- struct{}{}
		return nil
	}, middleware.Concurrency(8), breakerPerCustomer)()
	defer cancel()
	for n := range held {
		broker.Add(0, saleOf("slow", n))
	}
	broker.Wait()
	isSlow.Store(true)
	for n := range retries {
		time.Sleep(2 * time.Second)
		sent := time.Now()
		broker.Add(0, saleOf("healthy", n))
		select {
		case <-retried:
			longest = max(longest, time.Since(sent))
		case <-time.After(limit):
			return limit
		}
	}
	return longest
}

func consumeSales(
	b *testing.B, db *sql.DB, broker *aheadtest.Broker, handler message.NoPublishHandlerFunc, options ...middleware.PluginOption,
) (stop func()) {
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(plugin(testdb.Must(deduplicator.Open(b.Context(), db))(b), options...))
	router.AddConsumerHandler("stock", "sales", broker, handler)
	return routers.Run(b, router)
}

// BenchmarkConstantContention has handlers that gain nothing from Groups: all shards update the same 20 rows, or each
// message asks for a transaction of its own. "x-groups" is the ratio to the rate without that option.
func BenchmarkConstantContention(b *testing.B) {
	compare := func(name string, shardCount int, contend contention) {
		b.Run(name, func(b *testing.B) {
			single := contendedBacklog{shards: shardCount, messages: scaled(b, 5000)}
			grouped := single
			grouped.option = middleware.Groups(100)
			compareRates(b, 3, single.contender(b, "single", "", contend), grouped.contender(b, "groups", "single", contend))
		})
	}
	compare("hot-rows", shards, func(ctx context.Context) error {
		_, err := middleware.Tx(ctx).ExecContext(ctx, updateHotRow, 1+rand.IntN(hotRows))
		return err
	})
	compare("alone", 1, deduplicator.Alone)
}

const (
	hotRows      = 20
	updateHotRow = "UPDATE hot SET n = n + 1 WHERE id = $1"
)

// contention is what a handler does before its insert.
type contention func(ctx context.Context) error

// contendedBacklog is a backlog whose messages each insert a row.
type contendedBacklog struct {
	shards, messages int
	option           middleware.PluginOption
}

func (c contendedBacklog) contender(b *testing.B, name, against string, contend contention) contender {
	return contender{name, against, func() float64 {
		rate, grouped := c.drain(b, contend)
		b.ReportMetric(0, "ns/op")
		b.ReportMetric(grouped, "grouped-"+name)
		return rate
	}}
}

// drain returns the messages a second, and the share of them that have committed together with another.
func (c contendedBacklog) drain(b *testing.B, contend contention) (rate, grouped float64) {
	db := testdb.Open(b, testdb.PGX)
	db.SetMaxOpenConns(c.shards + 4)
	db.SetMaxIdleConns(c.shards + 4)
	testdb.Exec(b, db, "CREATE TABLE done (number integer PRIMARY KEY, tx bigint NOT NULL DEFAULT txid_current())")
	testdb.Exec(b, db, "CREATE TABLE hot (id integer PRIMARY KEY, n integer NOT NULL)")
	testdb.Exec(b, db, "INSERT INTO hot SELECT i, 0 FROM "+testdb.Numbers(hotRows))
	broker := aheadtest.New(c.shards)
	defer consumeSales(b, db, broker, func(msg *message.Message) error {
		number, err := strconv.Atoi(msg.UUID)
		if err == nil {
			err = contend(msg.Context())
		}
		if err == nil {
			_, err = middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO done (number) VALUES ($1)", number)
		}
		return err
	}, c.option)()
	started := time.Now()
	for n := range c.messages {
		broker.Add(n%c.shards, message.NewMessage(strconv.Itoa(n), nil))
	}
	broker.Wait()
	took := time.Since(started)
	require.Equal(b, c.messages, testdb.Count(b, db, "SELECT COUNT(*) FROM done"))
	alone := testdb.Count(b, db, "SELECT COUNT(*) FROM (SELECT tx FROM done GROUP BY tx HAVING COUNT(*) = 1) AS single")
	return float64(c.messages) / took.Seconds(), 1 - float64(alone)/float64(c.messages)
}
