package bench_test

import (
	"database/sql"
	"net/url"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// BenchmarkTables handles single messages of one shard, with Deduplicate, RejectStale and one INSERT on PostgreSQL, while the module's
// tables are
//
//	empty     the baseline
//	random    full of BENCH_KEYS keys (by default a million) that are random, as the new ones are
//	growing   the same; the new keys grow with time
//	ring      empty, with Retention and Partitions; against retention, which has no partitions
//	snapshot  full of rows that PostgreSQL can't clean, because a transaction has been open elsewhere
//	          for BENCH_MESSAGES messages (by default 100,000), of 10,000 entities
func BenchmarkTables(b *testing.B) {
	r := newRig(b, testdb.PGX, 1)
	r.entities = 10_000
	add := func(name, baseline string, store *deduplicator.Store, key deduplicator.KeyFunc, opts ...middleware.PluginOption) *message.Router {
		return r.route(name, baseline, memory(name, 1), middleware.Deduplicate(store, key, append(opts, stale)...), protected(r.insert(), 0))
	}
	add("empty", "", openAlone(b), deduplicator.FromUUID())

	full := openAlone(b)
	testdb.Exec(b, full.DB(), core.StoreOf(full).Database().Bind("INSERT INTO {processed_messages} (consumer_name, message_key, processed_at) SELECT 'random', md5(i::text) AS k, now() FROM "+
		testdb.Numbers(int(env.Number(b, "BENCH_KEYS", 1_000_000)))+" ORDER BY k"))
	testdb.Exec(b, full.DB(), core.StoreOf(full).Database().Bind("VACUUM ANALYZE {processed_messages}"))
	add("random", "empty", full, deduplicator.FromUUID())
	add("growing", "empty", full, deduplicator.FromMetadata("ulid"))

	ulid := deduplicator.FromMetadata("ulid")
	retention := deduplicator.Retention(30*24*time.Hour, deduplicator.TimeFromULID(ulid))
	add("retention", "empty", openAlone(b, retention), ulid)
	add("ring", "retention", openAlone(b, retention, deduplicator.Partitions()), ulid)

	for _, v := range r.variants { // so all variants update versions, and none inserts them
		r.run(v, r.entities)
	}

	old := openAlone(b)
	snapshot, err := core.StoreOf(old).Database().BeginTx(b.Context(), &sql.TxOptions{Isolation: sql.LevelRepeatableRead})
	r.check(err)
	defer snapshot.Rollback() //nolint:errcheck // it has written nothing
	var n int
	r.check(snapshot.QueryRowContext(b.Context(), "SELECT COUNT(*) FROM effects").Scan(&n))
	router := add("snapshot", "empty", old, deduplicator.FromUUID(), groups)
	for n := env.Number(b, "BENCH_MESSAGES", 100_000); n > 0; n -= min(n, 10_000) {
		r.run(r.variants[len(r.variants)-1], 10_000)
	}
	r.check(router.Close())
	r.variants = r.variants[:len(r.variants)-1]
	add("snapshot", "empty", old, deduplicator.FromUUID())
	r.compare()
}

// openAlone returns a store in a new PostgreSQL database. A schema would not do: an open transaction keeps dead rows in
// all tables of its database, and would slow down the baseline too.
func openAlone(b *testing.B, opts ...deduplicator.Option) *deduplicator.Store {
	database := testdb.Create(b, testdb.PGX)
	admin := database.Open(b)
	testdb.Exec(b, admin, "CREATE DATABASE "+database.Name)
	b.Cleanup(func() { testdb.Must(admin.Exec("DROP DATABASE " + database.Name + " WITH (FORCE)"))(b) })
	dsn := testdb.Must(url.Parse(database.DSN))(b)
	dsn.Path = database.Name
	database.DSN = dsn.String()
	db := database.Open(b)
	testdb.Exec(b, db, "CREATE SCHEMA "+database.Name)
	testdb.Exec(b, db, "CREATE TABLE effects (id varchar(40) PRIMARY KEY)")
	return testdb.Must(deduplicator.Open(b.Context(), db, opts...))(b)
}
