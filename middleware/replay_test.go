package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// duplicatesBeforeReplay is how many duplicates in a row take a transaction.
const duplicatesBeforeReplay = 8

// replayCost is what messages have asked of the database.
type replayCost struct{ lookups, transactions int64 }

var (
	lookupOnly      = replayCost{lookups: 1}
	transactionOnly = replayCost{transactions: 1}
	lookupInVain    = replayCost{lookups: 1, transactions: 1}
)

const replayShards = 12

// replayMode is what protects the handler of a replayRig.
type replayMode int

const (
	middlewaresMode replayMode = iota
	pluginMode
)

// replayRig is a rig that counts the look-ups and the transactions of its messages.
type replayRig struct {
	*rig
	mode     replayMode
	shards   *aheadtest.Broker
	poisoned topic

	lookups, transactions atomic.Int64
	fault                 atomic.Pointer[sqlhook.Hook] // It sees each look-up, and the beginning of each transaction.
}

type replayCountKey struct{}

func newReplayRig(base *rig, mode replayMode, opts ...deduplicator.Option) *replayRig {
	r := &replayRig{rig: base, mode: mode, shards: aheadtest.New(replayShards)}
	r.open(testdb.Hook(r, r.db, func(ctx context.Context, e sqlhook.Event) error {
		switch {
		case ctx.Value(replayCountKey{}) == nil:
			return nil
		case e.Step == sqlhook.Begin:
			r.transactions.Add(1)
		case e.Step == sqlhook.Statement && !e.InTx && strings.HasPrefix(e.Query, "SELECT fingerprint"):
			r.lookups.Add(1)
		default:
			return nil
		}
		if fault := r.fault.Load(); fault != nil {
			return (*fault)(ctx, e)
		}
		return nil
	}), opts...)
	return r
}

// start runs the handler "stock" in the rig's mode.
func (r *replayRig) start(handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	counted := before(func(msg *message.Message) error {
		msg.SetContext(context.WithValue(msg.Context(), replayCountKey{}, true))
		return nil
	})
	if r.mode == pluginMode {
		r.router.AddMiddleware(counted)
		r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	} else {
		log := middleware.Logger(r.router.Logger())
		r.router.AddMiddleware(must(middleware.NewFailureHandling(r.store, &r.poisoned, nil, "poison", log))(r), counted,
			must(middleware.NewDeduplication(r.store, byID, as[middleware.DeduplicationOption](append(opts, log))...))(r))
	}
	r.router.AddConsumerHandler("stock", "orders", r.shards, handler)
	r.run(r.router)
}

// sendAndMeasure returns the cost of messages once they are acked.
func (r *replayRig) sendAndMeasure(messages ...*message.Message) replayCost {
	r.shards.Send(messages...)
	r.shards.AwaitAcks(r)
	return replayCost{lookups: r.lookups.Swap(0), transactions: r.transactions.Swap(0)}
}

func replayedEvent() *message.Message {
	return orderEvent{id: "old", order: "old", version: "1"}.message()
}

// beginReplay sends one event until a look-up drops it.
func (r *replayRig) beginReplay() {
	r.Helper()
	for range 1 + duplicatesBeforeReplay {
		r.sendAndMeasure(replayedEvent())
	}
	wantEqual(r, lookupOnly, r.sendAndMeasure(replayedEvent()))
}

// setAside counts the messages that are held or poisoned.
func (r *replayRig) setAside() int {
	if r.mode == pluginMode {
		return r.count("SELECT COUNT(*) FROM held_messages")
	}
	return len(r.poisoned.messages())
}

// operateOn applies an action to the held message that is the newest.
func (r *replayRig) operateOn(action operate.Action) {
	r.Helper()
	newest := operate.Filter{IDs: []int64{int64(r.count("SELECT MAX(id) FROM held_messages"))}}
	_, _, err := operate.Do(r.Context(), r.store, must(operate.Preview(r.Context(), r.store, action, newest))(r), "ann", "test")
	noError(r, err)
}

// inReplaySetUps runs a test under the middlewares, also on two tables, and under the plugin.
func inReplaySetUps(t *testing.T, where func(*testing.T, func(*rig)), test func(*rig, replayMode)) {
	t.Helper()
	t.Parallel()
	for name, setUp := range map[string]struct {
		mode     replayMode
		settings rigSettings
	}{
		"Middlewares": {mode: middlewaresMode},
		"OnTwoTables": {mode: middlewaresMode, settings: onTwoTables},
		"Plugin":      {mode: pluginMode},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			configureRigs(t, setUp.settings)
			where(t, func(r *rig) { test(r, setUp.mode) })
		})
	}
}

func TestReplayDropsOnlyDuplicates(t *testing.T) {
	inReplaySetUps(t, on, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.exec("INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES ('other', 'new', CURRENT_TIMESTAMP)")
		r.start(effect)

		r.beginReplay()
		r.sendAndMeasure(event("new"), event("new"))
		r.onlyEffects(2)

		r.beginReplay()
		conflict := replayedEvent()
		conflict.Payload = []byte("another event")
		r.sendAndMeasure(conflict)
		wantEqual(r, 1, r.setAside())

		r.beginReplay()
		r.exec("DELETE FROM processed_messages WHERE message_key = 'old'")
		r.sendAndMeasure(replayedEvent())
		r.want(2, "SELECT COUNT(*) FROM effects WHERE id = 'old'")
	})
}

func TestReplayBeginsAfterARunOfDuplicatesAndEndsWithANewMessage(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.start(func(*message.Message) error { return nil })
		hashed := strings.Repeat("long", 100)
		r.sendAndMeasure(event(hashed))
		for round := range 2 {
			for range duplicatesBeforeReplay {
				wantEqual(r, transactionOnly, r.sendAndMeasure(event(hashed)))
			}
			for range 3 * duplicatesBeforeReplay {
				wantEqual(r, lookupOnly, r.sendAndMeasure(event(hashed)))
			}
			wantEqual(r, lookupInVain, r.sendAndMeasure(event(fmt.Sprint(round))))
		}
	})
}

func TestScatteredDuplicatesBeginNoReplay(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.start(effect)
		for _, traffic := range []struct{ messages, duplicateEvery int }{{20, 21}, {201, 100}, {40, 2}} {
			id := ""
			for n := 1; n <= traffic.messages; n++ {
				if n%traffic.duplicateEvery != 0 {
					id = fmt.Sprint(traffic, n)
				}
				wantEqual(r, transactionOnly, r.sendAndMeasure(event(id)))
			}
		}
	})
}

// Shards in which every second message is a duplicate can fall into step.
func TestSimultaneousDuplicatesBeginNoReplay(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode, deduplicator.MaxTransactions(1))
		r.start(effect)
		r.sendAndMeasure(event("old"))
		r.fault.Store(new(sqlhook.Hook(func(context.Context, sqlhook.Event) error {
			time.Sleep(time.Millisecond)
			return nil
		})))
		for shard := range replayShards {
			r.shards.Add(shard, event("old"))
		}
		r.sendAndMeasure()
		wantEqual(r, transactionOnly, r.sendAndMeasure(event("new")))
	})
}

func TestReplayUnderThePluginAppliesCorrectedResendsAndRetries(t *testing.T) {
	t.Parallel()
	onOne(t, func(base *rig) {
		r := newReplayRig(base, pluginMode)
		r.start(effect, middleware.RejectStale(byOrder, byVersion))

		r.sendAndMeasure(event("held", "order_id", "a")) // It lacks its version.
		r.beginReplay()
		r.sendAndMeasure(orderEvent{id: "held", order: "a", version: "1"}.message())
		r.onlyEffects(2)

		r.sendAndMeasure(event("skipped", "order_id", "b"))
		r.operateOn(operate.Skip)
		r.beginReplay()
		r.sendAndMeasure(orderEvent{id: "skipped", order: "b", version: "1"}.message())
		r.want(1, "SELECT COUNT(*) FROM held_messages WHERE error LIKE '%resent%'")

		r.beginReplay()
		r.operateOn(operate.Retry)
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.onlyEffects(3)
		wantEqual(r, 0, r.sendAndMeasure().lookups)
		wantEqual(r, lookupOnly, r.sendAndMeasure(replayedEvent()))
	})
}

func TestCopyInAReplayWaitsForItsOriginalInFlight(t *testing.T) {
	inReplaySetUps(t, on, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.start(effect)
		for id, effects := range map[string]int{"committed": 0, "rolled back": 1} {
			r.beginReplay()
			original := must(r.db.BeginTx(r.Context(), nil))(r)
			must(original.ExecContext(r.Context(), "INSERT INTO processed_messages (consumer_name, message_key, processed_at)"+
				" VALUES ('stock', '"+id+"', CURRENT_TIMESTAMP)"))(r)
			r.fault.Store(new(sqlhook.Hook(func(_ context.Context, e sqlhook.Event) error {
				if e.Step != sqlhook.Begin {
					return nil
				}
				if r.fault.Store(nil); id == "committed" {
					return original.Commit()
				}
				return original.Rollback()
			})))
			if r.sendAndMeasure(event(id)).transactions == 0 {
				r.Fatal("the copy was acked while its original was in flight")
			}
			r.want(effects, "SELECT COUNT(*) FROM effects WHERE id = '"+id+"'")
		}
	})
}

func TestOutageInAReplayLosesAndPoisonsNothing(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.start(effect)
		for _, msg := range []*message.Message{replayedEvent(), event("new")} {
			r.beginReplay()
			r.fault.Store(new(sqlhook.Hook(func(context.Context, sqlhook.Event) error { return sqlhook.ErrCut })))
			time.AfterFunc(2*time.Minute, func() { r.fault.Store(nil) })
			wantEqual(r, 1, r.sendAndMeasure(msg).lookups)
			if r.fault.Load() != nil {
				r.Error("a message was acked during the outage")
			}
		}
		r.onlyEffects(2)
		wantEqual(r, 0, r.setAside())
	})
}

func TestReplayGivesUpALookupOnASilentConnection(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		r := newReplayRig(base, mode)
		r.start(effect)
		r.beginReplay()
		r.fault.Store(new(sqlhook.Hook(func(ctx context.Context, _ sqlhook.Event) error {
			r.fault.Store(nil)
			<-ctx.Done()
			return ctx.Err()
		})))
		started := time.Now()
		wantEqual(r, lookupInVain, r.sendAndMeasure(event("new")))
		wantEqual(r, 5*time.Second, time.Since(started).Round(time.Second))
		r.onlyEffects(2)
	})
}

func TestReplayKeepsTheLimitOnConnections(t *testing.T) {
	inReplaySetUps(t, virtual, func(base *rig, mode replayMode) {
		const limit = 3
		r := newReplayRig(base, mode, deduplicator.MaxTransactions(limit))
		r.start(effect)
		r.beginReplay()
		respond := make(chan struct{})
		r.fault.Store(new(sqlhook.Hook(func(context.Context, sqlhook.Event) error {
			<-respond
			return nil
		})))
		for shard := range replayShards {
			r.shards.Add(shard, replayedEvent())
		}
		synctest.Wait()
		wantEqual(r, limit, r.lookups.Load())
		close(respond)
		wantEqual(r, replayCost{lookups: replayShards}, r.sendAndMeasure())
	})
}

// disguisedPostgres returns a database that reports the settings and the start time of the table "disguise".
// Package tests/drivers/failover has real replicas.
func disguisedPostgres(t *testing.T) *testdb.Database {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	testdb.Exec(t, database.Open(t), `CREATE TABLE disguise (name text, value text);
		CREATE FUNCTION current_setting(text) RETURNS text STABLE LANGUAGE sql
			AS 'SELECT COALESCE((SELECT value FROM disguise WHERE name = $1), pg_catalog.current_setting($1))';
		CREATE FUNCTION pg_postmaster_start_time() RETURNS timestamptz STABLE LANGUAGE sql
			AS $$SELECT COALESCE((SELECT value FROM disguise WHERE name = 'start'), '2020-01-01')::timestamptz$$`)
	return database.With(t, "search_path", database.Name+",pg_catalog")
}

func TestReplayTrustsOnlyThePrimaryAndOnlyWithoutASynchronousReplica(t *testing.T) {
	t.Parallel()
	r := newReplayRig(newRig(t, disguisedPostgres(t)), middlewaresMode)
	r.start(effect)
	for _, setting := range []string{"'synchronous_standby_names', 'standby'", "'transaction_read_only', 'on'"} {
		r.beginReplay()
		r.exec("INSERT INTO disguise VALUES (" + setting + ")")
		wantEqual(r, lookupInVain, r.sendAndMeasure(replayedEvent()))
		for range 2 * duplicatesBeforeReplay {
			wantEqual(r, transactionOnly, r.sendAndMeasure(replayedEvent()))
		}
		r.exec("DELETE FROM disguise")
	}

	r.beginReplay()
	r.exec("INSERT INTO disguise VALUES ('start', '2021-01-01')")
	wantEqual(r, lookupInVain, r.sendAndMeasure(replayedEvent()))
	r.beginReplay() // Transactions reach the other server too, so it is the new primary.
}

func TestReplayInThePluginsGroupsTrustsNoReadOnlyServer(t *testing.T) {
	t.Parallel()
	database := disguisedPostgres(t)
	synctest.Test(t, func(t *testing.T) {
		r := newReplayRig(newRig(t, database), pluginMode)
		r.start(effect, middleware.Groups(50), r.watchGroups())
		events := func() []*message.Message { return []*message.Message{event("a"), event("b"), event("c"), event("d")} }
		r.sendAndMeasure(events()...)
		r.wantSharedTransaction("a", "b", "c", "d")
		r.exec("INSERT INTO disguise VALUES ('transaction_read_only', 'on')")
		r.groups.forget()
		if cost := r.sendAndMeasure(events()...); cost.transactions < 4 {
			t.Errorf("4 duplicates were dropped with %d transactions", cost.transactions)
		}
		r.wantInFlightTogether("a", "b", "c", "d")
		r.onlyEffects(4)
	})
}

func TestReplayOfAReplacedOriginalBlocksNothingUnderThePlugin(t *testing.T) {
	t.Parallel()
	onOne(t, func(base *rig) {
		r := newReplayRig(base, pluginMode)
		r.router.AddMiddleware(before(func(msg *message.Message) error {
			if strings.HasPrefix(string(msg.Payload), "malformed") {
				return middleware.Permanent(errors.New("malformed"))
			}
			return nil
		}))
		r.start(effect, middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, byVersion))
		withPayload := func(msg *message.Message, payload string) *message.Message {
			msg.Payload = []byte(payload)
			return msg
		}
		for order, original := range map[string]*message.Message{
			"a": withPayload(orderEvent{id: "a1", order: "a", version: "1"}.message(), "malformed"),
			"b": withPayload(orderEvent{id: "b1", order: "b", version: "unreadable"}.message(), "wrong"),
		} {
			r.sendAndMeasure(original.Copy(), orderEvent{id: order + "1", order: order, version: "1"}.message())
			r.operateOn(operate.Correct)
			r.await(1, "SELECT COUNT(*) FROM effects WHERE id = '"+order+"1'")
			r.sendAndMeasure(original.Copy(), orderEvent{id: order + "2", order: order, version: "2"}.message())
			r.want(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'conflict' AND uuid = '"+original.UUID+"'")

			r.operateOn(operate.Retry)
			r.await(0, "SELECT COUNT(*) FROM held_messages WHERE due_at IS NOT NULL")
			r.sendAndMeasure(orderEvent{id: order + "3", order: order, version: "3"}.message())
			r.want(3, "SELECT COUNT(*) FROM effects WHERE id LIKE '"+order+"%'")
		}

		// These differ from the original in payload, key or entity. The middlewares may yet give them keys of their own.
		r.sendAndMeasure(withPayload(orderEvent{id: "a1", order: "a", version: "4"}.message(), "malformed too"),
			withPayload(orderEvent{id: "a2", order: "a", version: "5"}.message(), "malformed"),
			withPayload(orderEvent{id: "a1", order: "c", version: "1"}.message(), "malformed"))
		r.want(3, "SELECT COUNT(*) FROM held_messages WHERE entity <> ''")
	})
}
