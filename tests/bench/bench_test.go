// Package bench_test measures what the plugin costs.
package bench_test

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// BenchmarkPlugin handles messages of 100 entities in Routers, from a broker in memory. The handler counts in a row of the
// message's entity, with one statement:
//
//	bare         in a transaction of the handler's own: begin, the statement, commit
//	deduplicate  with Deduplicate
//	stale        with Deduplicate and RejectStale
//	output       with Deduplicate and RejectStale; the handler returns a message
//	...-pgx      with a store of pgxstore.Open
//	groups       with Deduplicate, RejectStale and Groups(50); the broker delivers 100 messages of a shard ahead
//	groups-...   output: the handler returns a message
//	             3-statements: in three rows, against a bare handler with three statements
//	             insert: a new row with a random id, against a bare handler with it
//	             hot: one UPDATE of 20 rows that all shards share, against a bare handler with it
//	ceiling      what no group can beat: 50 calls of the handler in each transaction, without protection, broker and Router
//	             with-keys: and two statements that write their keys and versions, but find no copy and no stale event
//
// Messages come from one shard, or from 16.
func BenchmarkPlugin(b *testing.B) {
	for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQLParseTime, testdb.SQLite} {
		for _, shards := range []int{1, 16} {
			if driver.Dialect == sqldb.SQLite && shards > 1 {
				continue // it has one writer at a time
			}
			b.Run(fmt.Sprint(driver.Name, "/shards ", shards), func(b *testing.B) {
				r := newRig(b, driver, shards)
				add := func(name, baseline string, plugin message.RouterPlugin, handler message.HandlerFunc) {
					r.route(name, baseline, memory(name, shards), plugin, handler)
				}
				one, three, insert := r.sell(1), r.sell(3), r.insert()
				add("bare", "", nil, r.bare(one))
				add("deduplicate", "bare", plugin(r.store), protected(one, 0))
				add("stale", "bare", plugin(r.store, stale), protected(one, 0))
				add("output", "bare", plugin(r.store, stale), protected(one, 1))
				add("groups", "bare", plugin(r.store, stale, groups), protected(one, 0))
				r.batches("ceiling", func(*sql.Tx, []*message.Message) error { return nil }, one)
				r.batches("ceiling-with-keys", r.record, one)
				if driver.Dialect == sqldb.PostgreSQL {
					pool := r.openPool()
					add("deduplicate-pgx", "bare", plugin(pool), protected(one, 0))
					add("stale-pgx", "bare", plugin(pool, stale), protected(one, 0))
					add("groups-pgx", "bare", plugin(pool, stale, groups), protected(one, 0))
				}
				add("groups-output", "bare", plugin(r.store, stale, groups), protected(one, 1))
				add("bare-3-statements", "", nil, r.bare(three))
				add("groups-3-statements", "bare-3-statements", plugin(r.store, stale, groups), protected(three, 0))
				add("bare-insert", "", nil, r.bare(insert))
				add("groups-insert", "bare-insert", plugin(r.store, stale, groups), protected(insert, 0))
				if shards > 1 {
					r.exec("CREATE TABLE hot (id integer PRIMARY KEY, n integer NOT NULL)")
					r.exec("INSERT INTO hot (id, n) SELECT i, 0 FROM " + testdb.Numbers(20))
					update := core.StoreOf(r.store).Database().Bind("UPDATE hot SET n = n + 1 WHERE id = ?")
					hot := func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
						_, err := tx.ExecContext(ctx, update, 1+rand.IntN(20))
						return err
					}
					add("bare-hot", "", nil, r.bare(hot))
					add("groups-hot", "bare-hot", plugin(r.store, stale, groups), protected(hot, 0))
				}
				r.compare()
			})
		}
	}
}

// record writes the keys and versions of a group, which any protection must do. Texts need no escaping here.
func (r *rig) record(tx *sql.Tx, group []*message.Message) error {
	var keys []string
	versions := map[string]string{}
	for _, msg := range group {
		keys = append(keys, "('ceiling', '"+msg.UUID+"', CURRENT_TIMESTAMP)")
		versions[msg.Metadata["entity"]] = "('ceiling', '" + msg.Metadata["entity"] + "', " + msg.Metadata["version"] + ")"
	}
	if _, err := tx.ExecContext(r.Context(), "INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES "+strings.Join(keys, ",")); err != nil {
		return err
	}
	raise := " ON CONFLICT (consumer_name, entity) DO UPDATE SET version = excluded.version"
	if r.database.Driver.Dialect == sqldb.MySQL {
		raise = " ON DUPLICATE KEY UPDATE version = VALUES(version)"
	}
	_, err := tx.ExecContext(r.Context(), "INSERT INTO entity_versions (consumer_name, entity, version) VALUES "+strings.Join(slices.Collect(maps.Values(versions)), ",")+raise)
	return err
}

// batches adds a variant without broker and Router. Each of its transactions calls first, and then the handler 50 times.
func (r *rig) batches(name string, first func(*sql.Tx, []*message.Message) error, do work) {
	v := r.add(name, "bare", source{})
	handle := func(group []*message.Message) {
		for _, msg := range group {
			v.hold(msg)
			defer msg.Ack()
		}
		if err := sqldb.InTx(r.Context(), r.db, nil, func(tx *sql.Tx) error {
			err := first(tx, group)
			for i := 0; i < len(group) && err == nil; i++ {
				err = do(r.Context(), tx, group[i])
			}
			return err
		}); err != nil {
			r.Error(err)
		}
	}
	v.publish = func(messages []*message.Message) error {
		shards := make([][]*message.Message, r.shards)
		for i, msg := range messages {
			shards[i%r.shards] = append(shards[i%r.shards], msg)
		}
		for _, shard := range shards {
			go func() {
				for group := range slices.Chunk(shard, 50) {
					handle(group)
				}
			}()
		}
		return nil
	}
}
