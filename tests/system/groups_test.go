package system_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// Groups of messages meet all that goes wrong at once: copies, events that come late, errors
// before and after statements, statements that fail, panics, slow handlers, deadlocks, and shards
// that are asked back or lost. Each event has one effect, in the order of its entity.
// GROUPS_EVENTS is how many there are, GROUPS_SEED what happens to them.
func TestGroups(t *testing.T) {
	const shards, entities = 8, 5 // of a shard
	for _, driver := range []testdb.Driver{testdb.PGX, testdb.MySQL} {
		t.Run(driver.Name, func(t *testing.T) {
			events := int(env.Number(t, "GROUPS_EVENTS", 3000))
			random := rand.New(rand.NewPCG(env.Seed(t, "GROUPS_SEED"), 0))
			db := testdb.Create(t, driver).Open(t)
			db.SetMaxOpenConns(shards + 8)
			store := teststore.Open(t, db)
			testdb.Exec(t, db, "CREATE TABLE effects (event varchar(100) NOT NULL, entity varchar(100) NOT NULL, version integer NOT NULL, at integer NOT NULL)")
			testdb.Exec(t, db, "CREATE TABLE shared (id integer PRIMARY KEY, n integer NOT NULL)")
			for i := range 4 {
				testdb.Exec(t, db, fmt.Sprintf("INSERT INTO shared (id, n) VALUES (%d, 0)", i))
			}
			insert := core.StoreOf(store).Database().Bind("INSERT INTO effects (event, entity, version, at) VALUES (?, ?, ?, ?)")
			var calls, failures, at atomic.Int64
			var transactions sync.Map

			broker := aheadtest.New(shards)
			router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
			require.NoError(t, err)
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.Groups(50),
				middleware.RejectStale(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("version"))))
			router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
				calls.Add(1)
				ctx, tx := msg.Context(), middleware.Tx(msg.Context())
				transactions.Store(tx, true)
				dice := rand.IntN(400)
				fails := func(err error) error { failures.Add(1); return err }
				switch dice {
				case 0:
					return fails(errors.New("before any statement"))
				case 1:
					_, err := tx.ExecContext(ctx, "SELECT nonsense FROM nowhere")
					return fails(err)
				case 2:
					time.Sleep(60 * time.Millisecond)
				}
				if _, err := tx.ExecContext(ctx, insert, msg.UUID, msg.Metadata["entity"], msg.Metadata["version"], at.Add(1)); err != nil {
					return err
				}
				switch {
				case dice == 3:
					return fails(errors.New("after a statement"))
				case dice == 4:
					failures.Add(1)
					panic("after a statement")
				case dice == 5: // rows that shards share, in any order: deadlocks
					_, err := tx.ExecContext(ctx, "UPDATE shared SET n = n + 1 WHERE id = "+strconv.Itoa(rand.IntN(4)))
					return err
				}
				return nil
			})
			sent := map[string]bool{}
			for shard := range shards {
				versions := make([]int, entities)
				var log []*message.Message
				for range events / shards {
					i := random.IntN(entities)
					versions[i]++
					msg := message.NewMessage(watermill.NewUUID(), []byte("{}"))
					msg.Metadata = message.Metadata{"entity": fmt.Sprint(shard, "-", i), "version": strconv.Itoa(versions[i])}
					log = append(log, msg)
					sent[msg.UUID] = true
					if random.IntN(10) == 0 {
						log = append(log, log[random.IntN(len(log))]) // a copy
					}
					if random.IntN(20) == 0 && versions[i] > 1 { // an old version under a new key
						late := message.NewMessage("late-"+watermill.NewUUID(), []byte("{}"))
						late.Metadata = message.Metadata{"entity": msg.Metadata["entity"], "version": "1"}
						log = append(log, late)
					}
				}
				broker.Add(shard, log...)
			}
			began := time.Now()
			routers.Run(t, router)
			ctx, stop := context.WithCancel(t.Context())
			go func() {
				for ctx.Err() == nil {
					time.Sleep(50 * time.Millisecond)
					if shard := rand.IntN(shards); rand.IntN(2) == 0 {
						broker.Release(shard)
					} else {
						broker.Lose(shard)
					}
				}
			}()
			broker.AwaitAcks(t)
			stop()
			used := 0
			transactions.Range(func(any, any) bool { used++; return true })
			t.Logf("%d events in %v, %d handler calls in %d transactions, %d failures", len(sent), time.Since(began), calls.Load(), used, failures.Load())

			rows, err := db.QueryContext(t.Context(), "SELECT event, entity, version FROM effects ORDER BY entity, at")
			require.NoError(t, err)
			defer rows.Close()
			last := map[string]int{}
			for rows.Next() {
				var event, entity string
				var version int
				require.NoError(t, rows.Scan(&event, &entity, &version))
				if !sent[event] {
					t.Errorf("event %s of %s has another effect, or it is late", event, entity)
				}
				if delete(sent, event); version != last[entity]+1 {
					t.Errorf("entity %s: version %d has its effect after %d", entity, version, last[entity])
				}
				last[entity] = version
			}
			require.NoError(t, rows.Err())
			require.Empty(t, sent, "events without an effect")
		})
	}
}
