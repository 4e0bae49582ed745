package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// scenario is something that can happen to a message, and what must come of it on every path through the engine.
type scenario struct {
	// prepare changes the message, middleware runs before the transaction, and handle after the handler's write.
	prepare    func(msg *message.Message)
	middleware func(msg *message.Message) error
	handle     func(msg *message.Message) error

	applied bool                // It has its effect, its output and its AfterCommit call.
	reason  deduplicator.Reason // It ends up held.
	text    string              // A part of the stored error.
	blocks  bool                // The next event of its entity waits.
}

type nilError struct{ text string }

func (e *nilError) Error() string { return e.text }

type expireKey struct{}

func returning(err error) func(*message.Message) error {
	return func(*message.Message) error { return err }
}

func setsMetadata(field, value string) func(*message.Message) {
	return func(msg *message.Message) { msg.Metadata.Set(field, value) }
}

func scenarios() map[string]scenario {
	const failed, permanent = deduplicator.Failed, deduplicator.Permanent
	fails := func(text string, handle func(*message.Message) error) scenario {
		return scenario{handle: handle, reason: failed, text: text, blocks: true}
	}
	failsOutside := func(text string, middleware func(*message.Message) error) scenario {
		return scenario{middleware: middleware, reason: failed, text: text, blocks: true}
	}
	const anyText = "" // Every error contains it.
	var typedNil *nilError
	boom := errors.New("boom")
	panics := func(*message.Message) error { panic("boom") }
	exits := func(*message.Message) error { runtime.Goexit(); return nil }
	nacks := func(msg *message.Message) error { msg.Nack(); return nil }
	acks := func(msg *message.Message) error { msg.Ack(); return nil }
	wrapsSentinels := errors.Join(boom, deduplicator.ErrNoKey, ordering.ErrNoEntity, deduplicator.ErrConflict,
		deduplicator.ErrTooOld, deduplicator.ErrTxEnded, deduplicator.ErrOutcomeUnknown, ordering.ErrStale)

	return map[string]scenario{
		"success":   {applied: true},
		"alone":     {handle: func(msg *message.Message) error { return deduplicator.Alone(msg.Context()) }, applied: true},
		"error":     fails("boom", returning(boom)),
		"sentinels": fails("boom", returning(wrapsSentinels)),
		"later":     fails("boom", returning(middleware.RetryAfter(boom, time.Hour))),
		"typed nil": fails("nilError", returning(typedNil)),
		"panic":     fails("contract_test.go", panics),
		"nil panic": fails(anyText, func(*message.Message) error { panic(typedNil) }),
		"goexit":    fails("goroutine", exits),
		"nack":      fails("nacked", nacks),
		"rollback":  fails(anyText, func(msg *message.Message) error { return middleware.Tx(msg.Context()).Rollback() }),
		"constraint": fails(anyText, func(msg *message.Message) error {
			return access.Exec(msg.Context(), "INSERT INTO effects VALUES (NULL, 1)")
		}),
		"deadline": fails("canceled", func(msg *message.Message) error {
			expire, _ := msg.Context().Value(expireKey{}).(context.CancelFunc)
			expire()
			return msg.Context().Err()
		}),
		"permanent": {handle: returning(middleware.Permanent(boom)), reason: permanent, text: "boom", blocks: true},

		"middleware error":     failsOutside("boom", returning(wrapsSentinels)),
		"middleware typed nil": failsOutside("nilError", returning(typedNil)),
		"middleware panic":     failsOutside("boom", panics),
		"middleware goexit":    failsOutside("goroutine", exits),
		"middleware permanent": {middleware: returning(middleware.Permanent(boom)), reason: permanent, text: "boom", blocks: true},
		"early ack":            {middleware: acks, handle: returning(boom), reason: failed, text: "boom", blocks: true},

		"stale":            {prepare: setsMetadata("version", "0")},
		"stale by handler": {handle: returning(ordering.ErrStale)},
		"invalid version":  {prepare: setsMetadata("version", "x"), reason: permanent, blocks: true},
		"version not JSON": {prepare: setsMetadata("version", "json"), reason: failed, blocks: true},
		"no entity":        {prepare: setsMetadata("order_id", ""), reason: deduplicator.NoEntity},
		"too old":          {prepare: setsMetadata("at", "2001-01-01T00:00:00Z"), reason: deduplicator.TooOld},
	}
}

// path is a way through the engine.
type path struct {
	options []middleware.PluginOption
	batch   bool
	plain   bool   // The plain middlewares take the plugin's place.
	heldBy  string // Who makes the message be held first: "handler", "middleware" or nobody.
}

func TestEveryPathHasTheSameOutcome(t *testing.T) {
	t.Parallel()
	groups := []middleware.PluginOption{middleware.Groups(50)}
	paths := map[string]path{
		"alone":                {},
		"group":                {options: groups},
		"batch":                {options: groups, batch: true},
		"concurrent":           {options: []middleware.PluginOption{middleware.Concurrency(2)}},
		"plain middlewares":    {plain: true},
		"held by its handler":  {heldBy: "handler"},
		"held by a middleware": {heldBy: "middleware"},
	}
	for row, name := range slices.Sorted(maps.Keys(paths)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T, database *testdb.Database) {
				runContract(newRig(t, database), paths[name], scenariosOn(database.Driver, row))
			})
		})
	}
}

// scenariosOn returns a database's share of the scenarios of the path in the given row. In the short form each path meets
// a scenario on one kind of database, and the next path meets it on the next kind.
func scenariosOn(driver testdb.Driver, row int) (names []string) {
	for i, name := range slices.Sorted(maps.Keys(scenarios())) {
		if slices.Contains(testdb.InTurn(row+i, testdb.Servers), driver) {
			names = append(names, name)
		}
	}
	return names
}

// The paths above reach PostgreSQL through pgx's own driver, where claim, hold check and guard are one statement.
func TestEveryWayToPostgreSQLHasTheSameOutcome(t *testing.T) {
	t.Parallel()
	groups := []middleware.PluginOption{middleware.Groups(50)}
	chained := []middleware.PluginOption{middleware.ChainTransactions()}
	for name, c := range map[string]struct {
		path
		pipelined, pooled bool
	}{
		"combined claim, through PgBouncer":      {pooled: true},
		"pipelined":                              {pipelined: true},
		"pipelined, through PgBouncer":           {pipelined: true, pooled: true},
		"pipelined, held by its handler":         {pipelined: true, path: path{heldBy: "handler"}},
		"pipelined, plain middlewares":           {pipelined: true, path: path{plain: true}},
		"pipelined, in groups through PgBouncer": {pipelined: true, pooled: true, path: path{options: groups}},
		"chained":                                {pipelined: true, path: path{options: chained}},
		"chained, through PgBouncer":             {pipelined: true, pooled: true, path: path{options: chained}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database := testdb.Create(t, testdb.PGX)
			if c.pooled {
				database = database.ThroughPgBouncer(t)
				database.DSN += "&default_query_exec_mode=exec"
			}
			r := newRig(t, database)
			if c.pipelined {
				r.db = openPipelined(t, database)
			}
			runContract(r, c.path, slices.Sorted(maps.Keys(scenarios())))
		})
	}
}

// openPipelined returns a pool of pgxstore, which sends BEGIN with the claim and outputs with COMMIT.
func openPipelined(t *testing.T, database *testdb.Database) *sql.DB {
	t.Helper()
	db := pgxstore.OpenDB(*must(pgx.ParseConfig(database.DSN))(t))
	t.Cleanup(func() { _ = db.Close() })
	db.SetMaxOpenConns(testdb.PoolSize)
	db.SetMaxIdleConns(testdb.PoolSize)
	return db
}

// contractRun is one scenario on one path. Each has its own handler, so that none sees another's cooldown or breaker.
type contractRun struct {
	name     string
	scenario scenario
	path     path
	broker   *aheadtest.Broker
	retrying atomic.Bool
	commits  atomic.Int32
	out      topic
}

var errHeldFirst = middleware.Permanent(errors.New("held first"))

func runContract(r *rig, p path, scenarioNames []string) {
	retention := deduplicator.Retention(time.Hour, deduplicator.TimeFromMetadata("at"))
	r.open(r.db, retention)
	// Each handler polls the database, so only a few run at a time.
	for names := range slices.Chunk(scenarioNames, 4) {
		if p.plain {
			runPlainScenarios(r, names)
		} else {
			runScenarios(r, p, names)
		}
	}
}

func contractVersion(msg *message.Message) (int64, error) {
	if msg.Metadata.Get("version") == "json" {
		_, err := deduplicator.FromJSON("missing")(msg)
		return 0, err
	}
	return ordering.VersionFromMetadata("version")(msg)
}

func runScenarios(r *rig, p path, names []string) {
	r.router = message.NewDefaultRouter(nil)
	r.router.AddPlugin(deduplicate(r.store, byID, append([]middleware.PluginOption{
		middleware.KeepOrder(byOrder), middleware.RejectStale(byOrder, contractVersion),
		middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 2, InitialBackoff: time.Hour}),
	}, p.options...)...))
	var runs []*contractRun
	for _, name := range names {
		run := &contractRun{name: name, scenario: scenarios()[name], path: p, broker: aheadtest.NewSingleShard()}
		r.router.AddHandler(name, "orders", run.broker, "out", &run.out, run.handler()).AddMiddleware(run.middleware)
		runs = append(runs, run)
	}
	defer r.run(r.router)()
	var publishing sync.WaitGroup
	for _, run := range runs {
		publishing.Go(func() { run.publish(r) })
	}
	publishing.Wait()
	r.exec("UPDATE held_messages SET due_at = held_at WHERE error = 'held first'")
	r.await(0, "SELECT COUNT(*) FROM held_messages WHERE error = 'held first'")
	for _, run := range runs {
		run.check(r)
	}
}

func (c *contractRun) publish(t testing.TB) {
	next := func(id, entity, version string) *message.Message {
		return event(id, "order_id", entity, ordering.PartitionKeyMetadata, entity, "version", version,
			"at", time.Now().Format(time.RFC3339))
	}
	subject := next(c.name, "a", "2")
	if c.scenario.prepare != nil {
		c.scenario.prepare(subject)
	}
	if subject.Metadata.Get("order_id") == "" {
		delete(subject.Metadata, ordering.PartitionKeyMetadata)
	}
	c.broker.Send(next(c.name+" before", "a", "1"), subject, next(c.name+" other", "b", "1"),
		subject.Copy(), next(c.name+" after", "a", "3"))
	c.broker.AwaitAcks(t)
	c.retrying.Store(true)
}

// act is what a stage does with a message: nothing, unless it is the subject.
func (c *contractRun) act(stage string, msg *message.Message, do func(*message.Message) error) error {
	switch {
	case msg.Metadata.Get("event_id") != c.name:
	case c.path.heldBy == stage && !c.retrying.Load():
		return errHeldFirst
	case do != nil:
		return do(msg)
	}
	return nil
}

func (c *contractRun) middleware(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx, expire := context.WithCancel(msg.Context())
		defer expire()
		msg.SetContext(context.WithValue(ctx, expireKey{}, expire))
		if err := c.act("middleware", msg, c.scenario.middleware); err != nil {
			return nil, err
		}
		return next(msg)
	}
}

func (c *contractRun) handler() message.HandlerFunc {
	one := func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { c.commits.Add(1) })
		if err := effect(msg); err != nil {
			return err
		}
		return c.act("handler", msg, c.scenario.handle)
	}
	handle := one
	if c.path.batch {
		handle = middleware.Batch(func(_ context.Context, msgs []*message.Message) error {
			for _, msg := range msgs {
				if err := one(msg); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{event(msg.Metadata.Get("event_id"))}, handle(msg)
	}
}

func (c *contractRun) check(r *rig) {
	s, held := c.scenario, "SELECT COUNT(*) FROM held_messages WHERE consumer_name = '"+c.name+"'"
	applied, wantHeld := []string{c.name + " before", c.name + " other"}, 0
	if s.applied {
		applied = append(applied, c.name)
	}
	if s.reason != "" {
		wantHeld++
		r.want(1, held+fmt.Sprintf(" AND message_key = '%s' AND reason = '%s' AND error LIKE '%%%s%%'", c.name, s.reason, s.text))
	}
	if s.blocks {
		wantHeld++
		r.want(1, held+" AND reason = 'behind'")
	} else {
		applied = append(applied, c.name+" after")
	}
	r.await(wantHeld, held)
	r.await(0, "SELECT COUNT(*) FROM output_messages WHERE consumer_name = '"+c.name+"'")
	c.checkApplied(r, applied)
}

// checkApplied wants one effect, one output and one AfterCommit call for each of these events, and none for others.
func (c *contractRun) checkApplied(r *rig, applied []string) {
	for _, id := range []string{c.name + " before", c.name, c.name + " other", c.name + " after"} {
		effects := r.count("SELECT COUNT(*) FROM effects WHERE id = '" + id + "'")
		want, published := slices.Contains(applied, id), slices.Contains(c.out.ids(), id)
		if effects > 1 || (effects == 1) != want || published != want {
			r.Errorf("%q has %d effects and published: %t, want applied: %t", id, effects, published, want)
		}
	}
	if got := int(c.commits.Load()); got != len(applied) {
		r.Errorf("%s: %d AfterCommit calls, want %d", c.name, got, len(applied))
	}
}
