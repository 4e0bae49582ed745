package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// story is the events of one entity, and what must come of them on every path through the engine.
type story struct {
	events []string // Each lists the actions of its handler: see storyRun.act.

	timers  []string // The indexes of the events whose timer is still scheduled.
	inTime  []bool   // What CancelScheduled has returned in the events that are committed.
	effects int
}

var stories = map[string]story{
	"returned":                  {events: []string{"return"}, timers: []string{"0"}},
	"returned, then cancelled":  {events: []string{"return", "cancel"}, inTime: []bool{true}},
	"published, then cancelled": {events: []string{"publish", "cancel"}, inTime: []bool{true}},
	"cancelled by its event":    {events: []string{"publish cancel"}, inTime: []bool{true}},
	"cancelled twice":           {events: []string{"return", "cancel", "cancel"}, inTime: []bool{true, false}},
	"cancelled too early":       {events: []string{"cancel", "return"}, timers: []string{"1"}, inTime: []bool{false}},
	"moved twice": {
		events: []string{"return", "cancel return", "cancel return"}, timers: []string{"2"}, inTime: []bool{true, true},
	},
	"cancellation undone": {
		events: []string{"return", "savepoint cancel undo"}, timers: []string{"0"}, inTime: []bool{true},
	},
	"timer undone":       {events: []string{"savepoint publish undo", "cancel"}, inTime: []bool{false}},
	"savepoint released": {events: []string{"savepoint write publish release"}, timers: []string{"0"}, effects: 1},
	"statement fails in a savepoint": {
		events: []string{"write", "write savepoint write violate undo write", "write"}, effects: 4,
	},
}

// failingStories split their groups, so they run after the others.
var failingStories = map[string]story{
	"cancelling event fails": {events: []string{"return", "cancel write fail"}, timers: []string{"0"}},
	"scheduling event fails": {events: []string{"return write fail", "cancel"}, inTime: []bool{false}},
}

func TestEveryPathHasTheSameTimersAndSavepoints(t *testing.T) {
	t.Parallel()
	groups := []middleware.PluginOption{middleware.Groups(50)}
	paths := map[string]path{
		"alone":             {},
		"group":             {options: groups},
		"batch":             {options: groups, batch: true},
		"concurrent":        {options: []middleware.PluginOption{middleware.Concurrency(2)}},
		"plain middlewares": {plain: true},
	}
	for name, p := range paths {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			on(t, func(r *rig) { runStories(r, p, name == "group" || name == "batch") })
		})
	}
	for name, p := range map[string]path{
		"pipelined":       {},
		"pipelined group": {options: groups},
		"chained":         {options: []middleware.PluginOption{middleware.ChainTransactions()}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			r := newRig(t, database)
			r.db = openPipelined(t, database)
			r.store = must(deduplicator.Open(t.Context(), r.db))(t)
			runStories(r, p, name == "pipelined group")
		})
	}
}

// A group stores a timer before its last handler runs. If the reservation ran out meanwhile, the timer could leave
// without the changes of the Router's middlewares.
func TestTimerOfAGroupIsStillReservedAfterASlowHandler(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		o := outbox.Of(deduplicator.NewOutbox(r.store, &topic{}).Publisher())
		outputs := []outbox.Output{{Topic: "out", Message: delayed(event("timer"), delay.For(4*time.Second))}}
		tx := must(r.db.BeginTx(r.Context(), nil))(r)
		noError(r, outbox.Schedule(r.Context(), o, tx, outputs))
		must(tx.ExecContext(r.Context(), "UPDATE scheduled_messages SET reserved_until = NULL"))(r)
		time.Sleep(1100 * time.Millisecond) // A reservation is renewed once it is a second old.
		noError(r, o.Store(r.Context(), tx, outputs))
		noError(r, tx.Commit())
		r.want(1, "SELECT COUNT(*) FROM scheduled_messages")
		r.want(1, "SELECT COUNT(reserved_until) FROM scheduled_messages")
	})
}

// storyRun is a handler that does what its events say.
type storyRun struct {
	*rig
	path   path
	outbox *deduplicator.Outbox
	shared atomic.Bool // An event has cancelled a timer that an earlier event has returned in the same transaction.

	mu         sync.Mutex
	inTime     map[string][]bool
	returnedIn map[string]*sql.Tx
}

func runStories(r *rig, p path, wantShared bool) {
	out, broker := &topic{}, aheadtest.NewSingleShard()
	s := &storyRun{
		rig: r, path: p, outbox: deduplicator.NewOutbox(r.store, out),
		inTime: map[string][]bool{}, returnedIn: map[string]*sql.Tx{},
	}
	r.router.AddPlugin(s.outbox.Plugin)
	handler := r.router.AddHandler("timers", "orders", broker, "out", out, s.handler())
	if p.plain {
		handler.AddMiddleware(must(middleware.NewDeduplication(r.store, byID, middleware.Outbox(s.outbox)))(r))
	} else {
		r.router.AddPlugin(deduplicate(r.store, byID, p.options...))
	}
	r.run(r.router)

	tell := func(round int, stories map[string]story) {
		var events []*message.Message
		for name, story := range stories {
			entity := fmt.Sprint(name, " ", round)
			for i, actions := range story.events {
				events = append(events, event(fmt.Sprint(entity, " ", i),
					ordering.PartitionKeyMetadata, entity, "index", fmt.Sprint(i), "actions", actions))
			}
		}
		broker.Send(events...)
		broker.AwaitAcks(r)
		for name, story := range stories {
			s.check(fmt.Sprint(name, " ", round), story)
		}
	}
	// Groups start small and are cut by time, so it can take several rounds until events share one.
	for round := 0; round == 0 || wantShared && !s.shared.Load(); round++ {
		if round == 100 {
			r.Fatal("no cancellation has shared a transaction with its timer")
		}
		tell(round, stories)
	}
	if !p.plain { // There the broker would redeliver a failing event for ever.
		tell(0, failingStories)
	}
	assert.Empty(r, out.ids(), "a timer was published early")
}

func (s *storyRun) handler() message.HandlerFunc {
	if !s.path.batch {
		return func(msg *message.Message) ([]*message.Message, error) { return s.act(msg.Context(), msg) }
	}
	batch := middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
		for _, msg := range msgs {
			timers, err := s.act(ctx, msg)
			if err == nil { // A batch cannot return messages.
				err = s.outbox.Publish(ctx, middleware.Tx(ctx), "out", timers...)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	return func(msg *message.Message) ([]*message.Message, error) { return nil, batch(msg) }
}

func (s *storyRun) act(ctx context.Context, msg *message.Message) (returned []*message.Message, err error) {
	tx, entity := middleware.Tx(ctx), msg.Metadata.Get(ordering.PartitionKeyMetadata)
	timer := delayed(message.NewMessage(entity, []byte(msg.Metadata.Get("index"))), delay.For(time.Hour))
	statements := map[string]string{
		"write":     "INSERT INTO effects VALUES ('" + entity + "', 1)",
		"savepoint": "SAVEPOINT step",
		"undo":      "ROLLBACK TO SAVEPOINT step",
		"release":   "RELEASE SAVEPOINT step",
	}
	for action := range strings.FieldsSeq(msg.Metadata.Get("actions")) {
		switch action {
		case "return":
			returned = append(returned, timer)
			s.mu.Lock()
			s.returnedIn[entity] = tx
			s.mu.Unlock()
		case "publish":
			err = s.outbox.Publish(ctx, tx, "out", timer)
		case "cancel":
			err = s.cancel(ctx, tx, entity)
		case "violate":
			_, violation := tx.ExecContext(ctx, "INSERT INTO effects VALUES (NULL, 1)")
			assert.Error(s, violation)
		case "fail":
			err = middleware.Permanent(errors.New("planned"))
		default:
			_, err = tx.ExecContext(ctx, statements[action])
		}
		if err != nil {
			return nil, err
		}
	}
	return returned, nil
}

func (s *storyRun) cancel(ctx context.Context, tx *sql.Tx, entity string) error {
	s.mu.Lock()
	sharesTx := s.returnedIn[entity] == tx
	s.mu.Unlock()
	inTime, err := deduplicator.CancelScheduled(ctx, s.store, tx, entity)
	middleware.AfterCommit(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.inTime[entity] = append(s.inTime[entity], inTime)
		if sharesTx {
			s.shared.Store(true)
		}
	})
	return err
}

func (s *storyRun) check(entity string, want story) {
	timers := must(sqldb.Column[string](s.db.QueryContext(s.Context(),
		"SELECT payload FROM scheduled_messages WHERE message_key = '"+entity+"'")))(s)
	assert.Equal(s, want.timers, timers, "the timers of %q", entity)
	assert.Equal(s, want.effects, s.count("SELECT COUNT(*) FROM effects WHERE id = '"+entity+"'"), "the effects of %q", entity)
	s.mu.Lock()
	defer s.mu.Unlock()
	assert.Equal(s, want.inTime, s.inTime[entity], "the cancellations of %q", entity)
}
