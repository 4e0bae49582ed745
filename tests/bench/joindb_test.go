//go:build unix

package bench_test

import (
	"context"
	"database/sql"
	"math/rand/v2"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

var (
	readmeJoined  = workload.Config{Mode: workload.Readme, Pipelined: true, Concurrency: 16, JoinDB: true}
	readmeInSteps = workload.Config{Mode: workload.Readme, Pipelined: true, Concurrency: 16, JoinDB: true, Step: true}
)

// BenchmarkJoinDB measures what the result of middleware.JoinDB costs, in a handler and outside. The database is local,
// because a distant one would hide that cost.
func BenchmarkJoinDB(b *testing.B) {
	b.Run("readme", func(b *testing.B) {
		localColumn.turns(onKafka, mainRounds).compare(b,
			localColumn.entrant("tx", readme), localColumn.entrant("handle", readmeJoined))
	})
	for _, q := range []pointQueries{
		{name: "query-1-goroutine", driver: testdb.PGX, goroutines: 1},
		{name: "query-16-goroutines", driver: testdb.PGX, goroutines: 16},
		{name: "prepared-1-goroutine", driver: testdb.PGX, goroutines: 1, isPrepared: true},
		{name: "prepared-16-goroutines", driver: testdb.PGX, goroutines: 16, isPrepared: true},
		{name: "mariadb-query-1-goroutine", driver: testdb.MySQL, goroutines: 1},
		{name: "mariadb-query-16-goroutines", driver: testdb.MySQL, goroutines: 16},
		{name: "mariadb-prepared-1-goroutine", driver: testdb.MySQL, goroutines: 1, isPrepared: true},
		{name: "mariadb-prepared-16-goroutines", driver: testdb.MySQL, goroutines: 16, isPrepared: true},
	} {
		b.Run(q.name, q.compare)
	}
}

// pointQueries are queries by primary key, outside any handler.
type pointQueries struct {
	name       string
	driver     testdb.Driver
	goroutines int
	isPrepared bool // All goroutines share one statement, which is prepared once.
}

// lookUp sends the query for one key.
type lookUp func(ctx context.Context, id int) *sql.Row

func (q pointQueries) compare(b *testing.B) {
	b.ReportMetric(0, "ns/op")
	database := testdb.Create(b, q.driver)
	// On a shared pool, pgx would reuse the other side's prepared statement, and hide what preparing costs.
	pool, handle := q.openPool(b, database), middleware.JoinDB(q.openPool(b, database))
	b.Cleanup(func() { testdb.NoError(b, handle.Close()) })
	testdb.Exec(b, pool, "CREATE TABLE stock (id bigint PRIMARY KEY, sold bigint NOT NULL)")
	testdb.Exec(b, pool, "INSERT INTO stock SELECT i, 0 FROM "+testdb.Numbers(workload.Entities))

	// The context can be cancelled, like that of an HTTP request, so database/sql watches it in a goroutine for each query.
	rate := func(db *sql.DB) func() float64 {
		query := q.on(b, db)
		return calling(b, q.goroutines, func() error { return query(b.Context(), 1+rand.N(workload.Entities)).Scan(new(int64)) })
	}
	compareRates(b, roundsOr(b, mainRounds), contender{"pool", "", rate(pool)}, contender{"handle", "pool", rate(handle)})
}

func (q pointQueries) openPool(b *testing.B, database *testdb.Database) (pool *sql.DB) {
	if q.driver == testdb.PGX {
		pool = pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(database.DSN))(b))
		b.Cleanup(func() { testdb.NoError(b, pool.Close()) })
	} else {
		pool = database.Open(b)
	}
	pool.SetMaxOpenConns(q.goroutines)
	pool.SetMaxIdleConns(q.goroutines)
	return pool
}

func (q pointQueries) on(b *testing.B, db *sql.DB) lookUp {
	query := q.driver.Dialect.Rebind("SELECT sold FROM stock WHERE id = ?")
	if !q.isPrepared {
		return func(ctx context.Context, id int) *sql.Row { return db.QueryRowContext(ctx, query, id) }
	}
	statement := testdb.Must(db.PrepareContext(b.Context(), query))(b)
	b.Cleanup(func() { testdb.NoError(b, statement.Close()) })
	return func(ctx context.Context, id int) *sql.Row { return statement.QueryRowContext(ctx, id) }
}
