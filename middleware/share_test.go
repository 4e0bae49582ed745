package middleware_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var errRefused = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connection refused")}

// eventsOfEntity returns the events from to to of an entity, with ids such as "a1".
func eventsOfEntity(entity string, from, to int, fields ...string) (events []*message.Message) {
	for n := from; n <= to; n++ {
		number := strconv.Itoa(n)
		own := []string{"order_id", entity, "version", number, ordering.PartitionKeyMetadata, entity}
		events = append(events, event(entity+number, append(own, fields...)...))
	}
	return events
}

// firstEventsOfEntities returns the first event of each of count entities.
func firstEventsOfEntities(prefix string, count int, fields ...string) (events []*message.Message) {
	for i := range count {
		events = append(events, eventsOfEntity(fmt.Sprint(prefix, i, "-"), 1, 1, fields...)...)
	}
	return events
}

func idsOf(events []*message.Message) string {
	var ids []string
	for _, msg := range events {
		ids = append(ids, msg.Metadata.Get("event_id"))
	}
	return strings.Join(ids, " ")
}

// consume runs the handler "stock" on a broker that prefetches.
func (r *rig) consume(broker *aheadtest.Broker, handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	r.router.AddPlugin(deduplicate(r.store, byID, opts...))
	r.router.AddConsumerHandler("stock", "orders", broker, handler)
	r.run(r.router)
}

func TestHungRetriesLeaveRoomForHealthyMessages(t *testing.T) {
	t.Parallel()
	for name, option := range map[string]middleware.PluginOption{"pool": nil, "Concurrency": middleware.Concurrency(4)} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, broker := newRig(t, testdb.Create(t, testdb.PGX)), aheadtest.NewSingleShard()
			r.db.SetMaxOpenConns(10)
			hanging, release := make(chan struct{}, 20), make(chan struct{})
			defer close(release)
			r.consume(broker, func(msg *message.Message) error {
				switch {
				case msg.Metadata.Get("tenant") == "":
					return effect(msg)
				case middleware.Attempt(msg.Context()) > 1:
					hanging <- struct{}{}
					<-release
				}
				return middleware.Permanent(errRefused)
			}, option)
			broker.Send(firstEventsOfEntities("dead", 20, "tenant", "dead")...)
			broker.AwaitAcks(t)
			r.exec("UPDATE held_messages SET reason = 'failed', due_at = held_at")
			wait.Receive(t, "a retry to hang", hanging)
			broker.Send(firstEventsOfEntities("healthy", 20)...)
			r.await(20, "SELECT COUNT(*) FROM effects")
		})
	}
}

func TestOutageHoldsEventsOfBlockedEntitiesAtTheBreakersRate(t *testing.T) {
	t.Parallel()
	for _, option := range []middleware.PluginOption{middleware.KeepOrder(byOrder), middleware.Sequence(byOrder, byVersion)} {
		virtual(t, func(r *rig) {
			broker := aheadtest.NewSingleShard()
			for n := 1; n <= 10; n++ {
				for entity := range 10 {
					broker.Send(eventsOfEntity(string(rune('a'+entity)), n, n)...)
				}
			}
			r.consume(broker, returning(errRefused), option)
			time.Sleep(12 * time.Second)
			if held := r.count("SELECT COUNT(*) FROM held_messages"); held < 10 || held > 10+12 {
				r.Errorf("%d messages are held after 12 s of virtual time, want 10 and one a second", held)
			}
		})
	}
}

func TestMarkWinsOverALockError(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		r := newRig(t, database)
		r.exec("CREATE TABLE locked (n integer)")
		r.exec("INSERT INTO locked VALUES (0)")
		job := must(r.db.BeginTx(t.Context(), nil))(t)
		defer func() { _ = job.Rollback() }()
		must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)
		marks := map[string]func(error) error{
			"after":     func(err error) error { return middleware.RetryAfter(err, time.Hour) },
			"permanent": middleware.Permanent,
			"rest":      func(err error) error { return middleware.RestHandler(err, time.Millisecond) },
		}
		var calls atomic.Int32
		broker := aheadtest.NewSingleShard()
		r.consume(broker, func(msg *message.Message) error {
			calls.Add(1)
			_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "SELECT n FROM locked FOR UPDATE NOWAIT")
			return marks[msg.Metadata.Get("event_id")](err)
		}, middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1, InitialBackoff: time.Hour}))
		broker.Send(event("after"), event("permanent"), event("rest"))
		r.await(3, "SELECT COUNT(*) FROM held_messages")
		if calls.Load() != 3 || r.held() != "failed permanent failed" {
			t.Errorf("after %d calls the messages are held for %q", calls.Load(), r.held())
		}
	})
}

// holdLane returns when all events are held, behind a first one that is parked.
func (r *rig) holdLane(events []*message.Message, handler message.NoPublishHandlerFunc, opts ...middleware.PluginOption) {
	r.Helper()
	broker := aheadtest.NewSingleShard()
	broker.Send(events...)
	r.consume(broker, func(msg *message.Message) error {
		if msg.Metadata.Get("version") == "1" && middleware.Attempt(msg.Context()) == 1 {
			return middleware.Permanent(errNotYet)
		}
		return handler(msg)
	}, append(opts, middleware.Groups(50))...)
	broker.AwaitAcks(r)
}

func (r *rig) retryFirst() {
	r.exec("UPDATE held_messages SET due_at = held_at WHERE message_key = 'a1'")
}

func TestLaneDrainsInGroups(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		write, events := r.logged(), eventsOfEntity("a", 1, 40)
		var largest atomic.Int32
		r.holdLane(events, middleware.Batch(func(_ context.Context, msgs []*message.Message) (err error) {
			largest.Store(max(largest.Load(), int32(len(msgs)))) //nolint:gosec // It is at most 50.
			for _, msg := range msgs {
				err = errors.Join(err, write(msg))
			}
			return err
		}), middleware.KeepOrder(byOrder))
		anHourAgo := core.StoreOf(r.store).Database().Dialect.FromNow(-time.Hour)
		r.exec("UPDATE processed_messages SET processed_at = " + core.StoreOf(r.store).Database().Dialect.FromNow(-2*time.Hour))
		r.retryFirst()
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		r.wantOrder(idsOf(events))
		r.want(40, "SELECT COUNT(*) FROM processed_messages WHERE processed_at > "+anHourAgo)
		if largest.Load() < 2 {
			r.Error("each message ran alone")
		}
	})
}

// Event 5 uses up its group's time, so that the rest is put back. Event 7 fails.
func TestLaneStopsAtAFailureInItsGroup(t *testing.T) {
	t.Parallel()
	orders := map[string]middleware.PluginOption{
		"KeepOrder": middleware.KeepOrder(byOrder), "Sequence": middleware.Sequence(byOrder, byVersion),
	}
	for name, order := range orders {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			virtualOnEachDatabase(t, func(r *rig) {
				write, events := r.logged(), eventsOfEntity("a", 1, 12)
				var fixed atomic.Bool
				r.holdLane(events, func(msg *message.Message) error {
					id := msg.Metadata.Get("event_id")
					if id == "a4" {
						time.Sleep(110 * time.Millisecond)
					}
					if id == "a6" && !fixed.Load() {
						return middleware.Permanent(errNotYet)
					}
					if attempt := middleware.Attempt(msg.Context()); attempt > 1 && id != "a1" && id != "a6" {
						r.Errorf("%s has attempt %d", id, attempt)
					}
					return write(msg)
				}, order, r.watchGroups())
				// The database's clock ignores virtual time, so a6 would seem to have become due during its slow attempt.
				anHourAgo := core.StoreOf(r.store).Database().Dialect.FromNow(-time.Hour)
				r.exec("UPDATE held_messages SET held_at = " + anHourAgo + ", due_at = " + anHourAgo + " WHERE message_key <> 'a1'")
				r.retryFirst()
				r.await(1, "SELECT COUNT(*) FROM held_messages WHERE message_key = 'a6' AND reason = 'permanent'")
				r.wantInFlightTogether("a4", "a6", "a7")
				r.wantSharedTransaction("a5", "a6")
				r.wantOrder(idsOf(events[:5]))
				r.want(6, "SELECT COUNT(*) FROM held_messages WHERE due_at IS NOT NULL")
				fixed.Store(true)
				r.retryAll()
				r.await(0, "SELECT COUNT(*) FROM held_messages")
				r.wantOrder(idsOf(events))
			})
		})
	}
}

// The lane changes after its messages have been read, as when an operator restores an earlier one.
func TestLaneDoesNotOvertakeAMessageThatBecomesItsFirst(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		var moved atomic.Bool
		r.router.AddMiddleware(before(func(msg *message.Message) error {
			if msg.Metadata.Get("event_id") == "a2" && r.count("SELECT COUNT(*) FROM log_of_effects") > 0 && !moved.Swap(true) {
				r.exec("UPDATE held_messages SET position = -1 WHERE message_key = 'a5'")
			}
			return nil
		}))
		r.holdLane(eventsOfEntity("a", 1, 5), r.logged(), middleware.KeepOrder(byOrder))
		r.retryFirst()
		r.await(0, "SELECT COUNT(*) FROM held_messages")
		if order := r.order(); len(order) != 5 || order[3] != "a3" || order[4] != "a4" {
			r.Errorf("effects are %v, want a5 before a3 and a4", order)
		}
	})
}

// With this schema SQLite's seal only notices a commit.
func TestHandlerThatCommitsALanesGroupRepeatsNoEffect(t *testing.T) {
	t.Parallel()
	virtual(t, func(r *rig) {
		r.exec("CREATE TABLE children (parent text REFERENCES effects (id))")
		r.holdLane(eventsOfEntity("a", 1, 6), func(msg *message.Message) error {
			err := effect(msg)
			if msg.Metadata.Get("event_id") == "a3" {
				_, err = middleware.Tx(msg.Context()).ExecContext(msg.Context(), "COMMIT")
				err = errors.Join(err, errNotYet)
			}
			return err
		}, middleware.KeepOrder(byOrder))
		r.retryFirst()
		time.Sleep(10 * time.Second)
		r.onlyEffects(3)
		r.want(3, "SELECT COUNT(*) FROM held_messages WHERE due_at IS NOT NULL AND attempts = 0")
		if held := r.held(); held != "effect_unknown effect_unknown behind behind behind" {
			r.Errorf("held for %q", held)
		}
	})
}

func TestSequenceContinuesWhenARunningPredecessorCommits(t *testing.T) {
	t.Parallel()
	r, broker := newRig(t, testdb.Create(t, testdb.PGX)), aheadtest.New(2)
	write, running, proceed := r.logged(), make(chan struct{}), make(chan struct{})
	release := sync.OnceFunc(func() { close(proceed) })
	defer release()
	r.consume(broker, func(msg *message.Message) error {
		if msg.Metadata.Get("event_id") == "a2" {
			close(running)
			<-proceed
		}
		return write(msg)
	}, middleware.Sequence(byOrder, byVersion), middleware.Retry(middleware.RetryPolicy{InitialBackoff: time.Hour}))
	broker.Add(0, eventsOfEntity("a", 1, 2)...)
	wait.Receive(t, "the handler to run a2", running)
	broker.Add(1, eventsOfEntity("a", 3, 3)...)
	r.await(1, "SELECT COUNT(*) FROM held_messages WHERE due_at > now() + interval '1 minute'")
	release()
	r.await(3, "SELECT COUNT(*) FROM log_of_effects")
	r.wantOrder("a1 a2 a3")
}
