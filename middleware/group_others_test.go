package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// group runs a handler that gets events a, b, … of an order each, as a group, until all are
// acknowledged.
func (r *rig) group(broker *aheadtest.Broker, events int, handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	r.router.AddPlugin(deduplicate(r.store, byID, append(opts, middleware.Groups(50))...))
	r.router.AddConsumerHandler("stock", "orders", broker, handler)
	for i := range events {
		id := string(rune('a' + i))
		broker.Add(0, event(id, "order_id", id, "version", "1"))
	}
	r.run(r.router)
	broker.AwaitAcks(r)
}

// comeBehind adds events behind the one that is handled, and gives them time to get in line: so they are a group.
func comeBehind(broker *aheadtest.Broker, ids ...string) {
	for _, id := range ids {
		broker.Add(0, event(id))
	}
	time.Sleep(100 * time.Millisecond)
}

// onlyEffects checks that each of the events has one effect, and no other has one.
func (r *rig) onlyEffects(events int) {
	r.Helper()
	if all, different := r.count("SELECT COUNT(*) FROM effects"), r.count("SELECT COUNT(DISTINCT id) FROM effects"); all != events || different != events {
		r.Errorf("there are %d effects of %d events, want one each of %d", all, different, events)
	}
}

// A guard refuses an event that another one had noted. The note was committed with the group, and the
// event was dropped as a copy of itself.
func TestGroupForgetsRefusedEvent(t *testing.T) {
	t.Parallel()
	virtualOnEachDatabase(t, func(r *rig) {
		broken := func(msg *message.Message) (int64, error) {
			switch msg.Metadata["event_id"] {
			case "c":
				return 0, errors.New("no version")
			case "d":
				panic("no version") // that ended the process
			case "e":
				runtime.Goexit() // the shard stood still
			}
			return 1, nil
		}
		one := func(*message.Message) (int64, error) { return 1, nil }
		r.group(aheadtest.New(1), 6, effect, middleware.Sequence(byOrder, one), middleware.RejectStale(byOrder, broken), r.watchGroups())
		r.wantSharedTransaction("a", "b")
		r.wantInFlightTogether("a", "b", "c")
		r.onlyEffects(3)
		if n := r.count("SELECT COUNT(*) FROM held_messages"); n != 3 {
			r.Errorf("%d messages are held, want 3", n)
		}
	})
}

// A handler commits. Events that had no turn were dropped as copies or as stale, and others were held
// for what it had done.
func TestGroupWhoseHandlerCommits(t *testing.T) {
	t.Parallel()
	virtualOnEachDatabase(t, func(r *rig) {
		r.group(aheadtest.New(1), 8, func(msg *message.Message) error {
			err := effect(msg)
			if msg.Metadata["event_id"] == "c" {
				err = errors.Join(err, middleware.Tx(msg.Context()).Commit())
			}
			return err
		}, middleware.RejectStale(byOrder, ordering.VersionFromMetadata("version")), r.watchGroups())
		r.wantSharedTransaction("a", "b", "c")
		r.onlyEffects(8)
		if got := r.held(); got != "effect_unknown" {
			r.Errorf("held for %q, want one effect_unknown", got)
		}
	})
}

// A handler sends COMMIT as a statement, and a later one fails. PostgreSQL's driver does not notice: that one and those after it
// were dropped as copies.
func TestGroupWhoseHandlerSendsCommit(t *testing.T) {
	t.Parallel()
	virtualOnEachDatabase(t, func(r *rig) {
		broker := aheadtest.New(1)
		var committed *sql.Tx
		want := "permanent"
		r.group(broker, 1, func(msg *message.Message) error {
			tx := middleware.Tx(msg.Context())
			switch msg.Metadata["event_id"] {
			case "a":
				comeBehind(broker, "b", "c", "d", "e", "f")
			case "c":
				committed = tx
				if _, err := tx.ExecContext(msg.Context(), "COMMIT"); err != nil {
					return err
				}
			case "e":
				if tx == committed { // only if the COMMIT went unnoticed
					want = "effect_unknown"
				}
				return middleware.Permanent(errors.New("no"))
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantSharedTransaction("b", "c")
		r.onlyEffects(5)
		if got := r.held(); got != want {
			r.Errorf("held for %q, want one %s", got, want)
		}
	})
}

// SQLite can undo a transaction without its handler's knowledge, as after a deadlock whose error
// it ignores. What others had written was lost.
func TestGroupThatIsUndone(t *testing.T) {
	t.Parallel()
	virtualOnEachDatabase(t, func(r *rig) {
		if core.StoreOf(r.store).Database().Dialect != "sqlite" {
			return // the others have the seal
		}
		r.group(aheadtest.New(1), 8, func(msg *message.Message) error {
			if msg.Metadata["event_id"] == "c" {
				if _, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "ROLLBACK"); err != nil {
					r.Error(err)
				}
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantSharedTransaction("a", "b", "c")
		if n := r.count("SELECT COUNT(*) FROM (SELECT id FROM effects UNION SELECT message_key FROM held_messages WHERE reason = 'effect_unknown') AS e"); n != 8 {
			r.Errorf("%d events have their effect or are held, want 8", n)
		}
		if n := r.count("SELECT COUNT(*) FROM processed_messages WHERE LENGTH(message_key) = 1"); n != 8 { // or a copy that comes has another effect
			r.Errorf("the keys of %d events are recorded, want 8", n)
		}
	})
}

// The database undoes a group, and its handler returns another error. A copy of the first event, from another shard, was
// faster than the question who had ended the transaction: the events after it were lost.
func TestGroupThatIsUndoneAndCopied(t *testing.T) {
	t.Parallel()
	virtualOnEachDatabase(t, func(r *rig) {
		broker := aheadtest.New(2)
		var undo sync.Once
		r.group(broker, 1, func(msg *message.Message) error {
			switch msg.Metadata["event_id"] {
			case "a":
				comeBehind(broker, "b", "c", "d")
			case "d":
				undo.Do(func() {
					if _, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "ROLLBACK"); err != nil { // as a deadlock does
						if core.StoreOf(r.store).Database().Dialect != "mysql" { // whose seal refuses it
							r.Error(err)
						}
						return
					}
					broker.Add(1, event("b"))
					r.await(1, "SELECT COUNT(*) FROM effects WHERE id = 'b'")
				})
				return middleware.Permanent(errors.New("no"))
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantSharedTransaction("b", "c", "d")
		r.onlyEffects(3)
	})
}

// Other middlewares let only some messages through at a time, or keep them from the
// handler. The first stopped the shard.
func TestGroupsAndOtherMiddlewares(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		middleware message.HandlerMiddleware
		effects    int
	}{
		"semaphore": {func(h message.HandlerFunc) message.HandlerFunc {
			places := make(chan struct{}, 2)
			return func(msg *message.Message) ([]*message.Message, error) {
				places <- struct{}{}
				defer func() { <-places }()
				return h(msg)
			}
		}, 20},
		"filter": {func(h message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if msg.Metadata["event_id"] < "f" {
					return nil, nil
				}
				return h(msg)
			}
		}, 15},
		"early ack": {func(h message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				msg.Ack()
				time.Sleep(time.Millisecond)
				if err := msg.Context().Err(); err != nil { // as a rate limiter does
					return nil, err
				}
				return h(msg)
			}
		}, 20},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtual(t, func(r *rig) {
				var passes atomic.Int64
				r.router.AddMiddleware(func(h message.HandlerFunc) message.HandlerFunc {
					return func(msg *message.Message) ([]*message.Message, error) { passes.Add(1); return h(msg) }
				}, tt.middleware)
				r.group(aheadtest.New(1), 20, effect, r.watchGroups())
				r.await(tt.effects, "SELECT COUNT(*) FROM effects")
				r.wantSeveralInFlight()
				r.onlyEffects(tt.effects)
				if n := passes.Load(); n > 60 {
					r.Errorf("the middlewares have run %d times for 20 messages", n)
				}
			})
		})
	}
}

// An event of a group fails, and those after it pass the other middlewares again. One that a PoisonQueue had taken was there
// several times. One that a middleware knew by then was taken for a copy, and was lost.
func TestGroupPassesMiddlewaresAgain(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		var seen sync.Map
		var poisoned atomic.Int64
		r.router.AddMiddleware(func(h message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if msg.Metadata["event_id"] == "poison" {
					poisoned.Add(1)
					return nil, nil
				}
				if _, known := seen.LoadOrStore(msg.UUID, true); known {
					return nil, nil
				}
				return h(msg)
			}
		})
		broker := aheadtest.New(1)
		r.group(broker, 1, func(msg *message.Message) error {
			switch msg.Metadata["event_id"] {
			case "a":
				for _, id := range []string{"b", "c", "d", "poison", "e"} {
					broker.Add(0, keyed(id, id))
				}
				comeBehind(broker)
			case "c":
				return errors.New("no")
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantSharedTransaction("b", "c")
		r.wantInFlightTogether("c", "d", "e")
		if n := r.count("SELECT COUNT(*) FROM (SELECT id FROM effects UNION SELECT message_key FROM held_messages) AS e"); n != 5 {
			r.Errorf("%d events have their effect or are held, want 5", n)
		}
		if n := poisoned.Load(); n != 1 {
			r.Errorf("the middleware has seen %d times to its message, want once", n)
		}
	})
}

// A later message of a group has a time limit too.
func TestGroupGivesEachItsTime(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		broker := aheadtest.New(1)
		broker.Timeout = time.Second
		var late atomic.Int64
		r.group(broker, 4, func(msg *message.Message) error {
			switch msg.Metadata["event_id"] {
			case "a", "b": // meanwhile the others come; and c gets another transaction than b
				time.Sleep(100 * time.Millisecond)
			case "c":
				select {
				case <-msg.Context().Done():
					return msg.Context().Err()
				case <-time.After(4 * broker.Timeout):
					late.Add(1)
				}
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantInFlightTogether("b", "c")
		r.onlyEffects(3)
		if late.Load() > 0 {
			r.Error("the context of a handler has not ended in time")
		}
	})
}

// A handler commits and fails, and its message can't be held at once. It came again as a copy of itself, and nobody
// learnt that half of its effect was missing.
func TestEndedTransactionIsHeldLater(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]middleware.PluginOption{"alone": nil, "group": {middleware.Groups(50)}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRig(t, testdb.Create(t, testdb.SQLite))
			var refused atomic.Bool
			db := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(r.db), func(_ context.Context, e sqlhook.Event) error {
				if e.InTx && e.Step == sqlhook.Statement && strings.HasPrefix(e.Query, `INSERT INTO "held_messages"`) && !refused.Swap(true) {
					return sqlhook.ErrCut
				}
				return nil
			}))
			defer db.Close() //nolint:errcheck // its connections are those of r.db
			r.store = must(deduplicator.Open(t.Context(), db))(t)
			r.router.AddPlugin(deduplicate(r.store, byID, options...))
			broker := aheadtest.New(1)
			r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
				return errors.Join(middleware.Tx(msg.Context()).Commit(), errors.New("no"))
			})
			broker.Add(0, event("a"), event("b"))
			defer r.run(r.router)()
			broker.AwaitAcks(t)
			if got := r.held(); got != "effect_unknown effect_unknown" || !refused.Load() {
				t.Errorf("held for %q, want two effect_unknown", got)
			}
		})
	}
}

// The context that a handler had never ended, and what waits for that stayed in memory.
func TestHandlersContextEnds(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]middleware.PluginOption{"alone": nil, "group": {middleware.Groups(50)}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, broker := sqliteRig(t), aheadtest.New(1)
			var running sync.WaitGroup
			r.router.AddPlugin(deduplicate(r.store, byID, options...))
			r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
				running.Go(func() { <-msg.Context().Done() })
				if msg.Metadata["event_id"] == "c" { // so the others of its group run again
					return middleware.Permanent(errors.New("no"))
				}
				return effect(msg)
			})
			broker.Add(0, event("a"), event("b"), event("c"), event("d"))
			r.run(r.router)
			broker.AwaitAcks(t)
			ended := make(chan struct{})
			go func() { running.Wait(); close(ended) }()
			select {
			case <-ended:
			case <-time.After(patience):
				t.Error("a handler is done, and its context has not ended")
			}
		})
	}
}

// A router closes during a group. Its shard went on with the others that were there, one slow handler after the other.
func TestGroupEndsWhenRouterCloses(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		broker := aheadtest.New(1)
		var calls atomic.Int64
		second := make(chan struct{})
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(50), r.watchGroups()))
		r.router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			if calls.Add(1) == 2 {
				close(second)
			}
			time.Sleep(200 * time.Millisecond) // during the first one the others come
			return effect(msg)
		})
		for i := range 9 {
			broker.Add(0, event(fmt.Sprint(i)))
		}
		stop := r.run(r.router)
		wait.Receive(r, "the second call", second)
		stop()
		r.wantInFlightTogether("1", "2", "3")
		if n := calls.Load(); n > 3 {
			r.Errorf("%d handlers have run, want 2 or 3", n)
		}
	})
}

// picky is a publisher that needs its messages' context, as watermill-amqp's does.
type picky struct{ topic }

func (p *picky) Publish(name string, messages ...*message.Message) error {
	for _, msg := range messages {
		if err := msg.Context().Err(); err != nil {
			return fmt.Errorf("message %s: %w", msg.UUID, err)
		}
	}
	return p.topic.Publish(name, messages...)
}

// A handler of a group waits for its deadline, which another middleware has set. Those of the others passed meanwhile, and it
// waited again for each of them.
func TestGroupWhoseDeadlinePasses(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		r.router.AddMiddleware(watermillmw.Timeout(300 * time.Millisecond))
		broker := aheadtest.New(1)
		var late atomic.Int64
		r.group(broker, 1, func(msg *message.Message) error {
			switch msg.Metadata["event_id"] {
			case "a":
				comeBehind(broker, "0", "1", "2", "3", "4", "5", "6")
			case "6":
				late.Add(1)
				<-msg.Context().Done()
				time.Sleep(10 * time.Millisecond)
				return middleware.Permanent(msg.Context().Err())
			}
			return effect(msg)
		}, r.watchGroups())
		r.wantSharedTransaction("0", "6")
		r.onlyEffects(7)
		if n := late.Load(); n > 2 {
			r.Errorf("the handler has waited for its deadline %d times, want twice", n)
		}
	})
}

// Behind a Timeout and a Throttle, deadlines passed in each group. So each message passed the Throttle several times.
func TestGroupsPauseWhereDeadlinesPass(t *testing.T) {
	t.Parallel()
	for _, burst := range []int{2, 100} { // With 2, only the last message of the first group is late.
		virtual(t, func(r *rig) { testDeadlinesInGroups(r, burst) })
	}
}

func testDeadlinesInGroups(r *rig, firstBurst int) {
	r.Helper()
	const events = 100
	var passes atomic.Int64
	var deadlines sync.Map // what ends the context of an event
	r.router.AddMiddleware(func(h message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			passes.Add(1)
			ctx, cancel := context.WithCancel(msg.Context())
			defer cancel()
			deadlines.Store(msg.Metadata["event_id"], cancel)
			msg.SetContext(ctx)
			return h(msg)
		}
	})
	broker := aheadtest.New(1)
	r.group(broker, firstBurst, func(msg *message.Message) error {
		for id, cancel := range deadlines.Range {
			if id != msg.Metadata["event_id"] {
				cancel.(context.CancelFunc)()
			}
		}
		return effect(msg)
	}, r.watchGroups())
	for i := firstBurst; i < events; i++ {
		broker.Add(0, event(string(rune('a'+i))))
	}
	broker.AwaitAcks(r)
	r.wantInFlightTogether("a", "b")
	r.onlyEffects(events)
	if n := passes.Load(); n > events+8 { // the first group has 8
		r.Errorf("%d events passed the middleware %d times", events, n)
	}
}

// stuck is a publisher that does not return for one message.
type stuck struct {
	topic
	over chan struct{}
}

func (p *stuck) Publish(name string, messages ...*message.Message) error {
	if messages[0].Metadata["event_id"] == "c" {
		<-p.over
	}
	return p.topic.Publish(name, messages...)
}

// The publisher does not return for a message that is not the first of its group. Nothing ended the wait for it: the shard
// stood until the subscriber gave it up, and a router could not close in time.
func TestGroupWhoseOutputHangs(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		broker, out := aheadtest.New(1), &stuck{over: make(chan struct{})}
		broker.Timeout = time.Second
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(50), r.watchGroups()))
		r.router.AddHandler("stock", "orders", broker, "shipments", out, func(msg *message.Message) ([]*message.Message, error) {
			if msg.Metadata["event_id"] == "a" { // meanwhile the others come
				time.Sleep(100 * time.Millisecond)
			}
			return []*message.Message{event(msg.Metadata["event_id"])}, effect(msg)
		})
		broker.Add(0, event("a"), event("b"), event("c"), event("d"))
		defer r.run(r.router)()
		// Let the late publish finish first. Virtual time does not advance at the end of Router.Close, so a write that
		// waits for SQLite's lock then would never go on.
		defer time.Sleep(time.Second)
		defer close(out.over)
		began := time.Now()
		broker.AwaitAcks(r)
		if took := time.Since(began); took > 9*time.Second { // it gives up after 11
			r.Errorf("the shard stood for %v", took)
		}
		r.wantSharedTransaction("b", "c")
		r.onlyEffects(4)
	})
}

// A handler of a group returns a message with its own context, which had ended when it was published.
func TestGroupsOutputHasContext(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		broker, out := aheadtest.New(1), &picky{}
		r.router.AddPlugin(deduplicate(r.store, byID, middleware.Groups(50), r.watchGroups()))
		r.router.AddHandler("stock", "orders", broker, "shipments", out, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{msg.CopyWithContext()}, nil
		})
		broker.Add(0, event("a"), event("b"), event("c"))
		r.run(r.router)
		broker.AwaitAcks(r)
		r.wantSharedTransaction("a", "b", "c")
		if ids := out.ids(); len(ids) != 3 {
			r.Errorf("%v were published at once, want 3 events", ids)
		}
	})
}
