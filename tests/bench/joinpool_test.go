//go:build unix

package bench_test

import (
	"context"
	"math/rand/v2"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

var readmeOnPGXPool = workload.Config{Mode: workload.Readme, Concurrency: 16, PGXPool: true}

// BenchmarkJoinPool measures what the result of pgxstore.JoinPool costs, in a handler and outside. The database is local,
// because a distant one would hide that cost.
func BenchmarkJoinPool(b *testing.B) {
	inHandler := func(name string, rounds int, isStep bool) {
		raw := readmeOnPGXPool
		raw.Step = isStep
		joined := raw
		joined.JoinPool = true
		b.Run(name, func(b *testing.B) {
			localColumn.turns(onKafka, rounds).compare(b, localColumn.entrant("tx", raw), localColumn.entrant("handle", joined))
		})
	}
	inHandler("readme", mainRounds, false)
	inHandler("steps", sideRounds, true)

	query := func(ctx context.Context, db pgxQuerier, id int) error {
		return db.QueryRow(ctx, "SELECT sold FROM stock WHERE id = $1", id).Scan(new(int64))
	}
	// For a write, the handle also checks whether a handler has forgotten its context.
	write := func(ctx context.Context, db pgxQuerier, id int) error {
		_, err := db.Exec(ctx, "UPDATE stock SET sold = sold + 1 WHERE id = $1", id)
		return err
	}
	b.Run("query-1-goroutine", func(b *testing.B) { compareRequests(b, 1, query) })
	b.Run("query-16-goroutines", func(b *testing.B) { compareRequests(b, 16, query) })
	b.Run("write-16-goroutines", func(b *testing.B) { compareRequests(b, 16, write) })
}

type pgxQuerier interface {
	Exec(ctx context.Context, query string, args ...any) (pgconn.CommandTag, error)
	QueryRow(ctx context.Context, query string, args ...any) pgx.Row
}

// compareRequests sends statements by primary key, outside any handler. Both sides share the pool and its connections.
func compareRequests(b *testing.B, goroutines int, request func(ctx context.Context, db pgxQuerier, id int) error) {
	b.ReportMetric(0, "ns/op")
	config := testdb.Must(pgxpool.ParseConfig(testdb.Create(b, testdb.PGX).DSN))(b)
	config.MaxConns = int32(goroutines)
	pool := testdb.Must(pgxpool.NewWithConfig(b.Context(), config))(b)
	b.Cleanup(pool.Close)
	testdb.Must(pool.Exec(b.Context(), "CREATE TABLE stock (id bigint PRIMARY KEY, sold bigint NOT NULL) WITH (fillfactor = 50);"+
		"INSERT INTO stock SELECT i, 0 FROM "+testdb.Numbers(workload.Entities)))(b)

	rate := func(db pgxQuerier) func() float64 {
		return calling(b, goroutines, func() error { return request(b.Context(), db, 1+rand.N(workload.Entities)) })
	}
	compareRates(b, roundsOr(b, 2*closeRounds),
		contender{"pool", "", rate(pool)}, contender{"handle", "pool", rate(pgxstore.JoinPool(pool))})
}
