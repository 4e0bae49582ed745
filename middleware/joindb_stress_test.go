package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"hash/crc64"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/txscope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const (
	stressHandlers = 16
	stressClients  = 6 // Each sends one request after the other.
	stressRows     = 4
)

// A seed fixes the choices of each attempt and request, but not how they interleave.
func TestJoinDBKeepsExactlyWhatItHasReportedUnderStress(t *testing.T) { //nolint:paralleltest // it sets GOMAXPROCS
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(8))
	events, seeds := 10*stressHandlers, uint64(1)
	if need.Long() {
		events, seeds = 100*stressHandlers, 4
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { //nolint:paralleltest // GOMAXPROCS must outlast it
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				r := newStressRig(t, database, seed)
				r.run(events)
				r.check(events)
			})
		})
	}
}

// stressWrites is what calls have reported as successful.
type stressWrites struct {
	increments     int
	names, outputs []string
}

func (w *stressWrites) add(other stressWrites) {
	w.increments += other.increments
	w.names = append(w.names, other.names...)
	w.outputs = append(w.outputs, other.outputs...)
}

// stressRig is a service whose handlers and requests share one handle, one prepared statement and a few rows.
type stressRig struct {
	*joinRig
	seed      uint64
	publisher message.Publisher
	increment string
	shared    *sql.Stmt // of increment

	mu        sync.Mutex
	committed stressWrites
	commits   int // of handlers
	calls     map[string]int
}

func newStressRig(t *testing.T, database *testdb.Database, seed uint64) *stressRig {
	r := &stressRig{joinRig: asJoined(newRig(t, database)), seed: seed, calls: map[string]int{}}
	const connections = stressHandlers + stressClients + 2
	r.db.SetMaxOpenConns(connections)
	r.db.SetMaxIdleConns(connections)
	r.exec("CREATE TABLE counters (id integer PRIMARY KEY, n integer)")
	r.exec("INSERT INTO counters SELECT i - 1, 0 FROM " + testdb.Numbers(stressRows))
	r.increment = database.Driver.Dialect.Rebind("UPDATE counters SET n = n + 1 WHERE id = ?")
	r.shared = must(r.joined.Prepare(r.increment))(t)
	t.Cleanup(func() { assert.NoError(t, r.shared.Close()) })
	option, outbox := r.outbox()
	r.publisher = outbox.Publisher()
	r.produce(r.handle, r.deduplication(option))
	return r
}

// run returns when all events are acked. It ends the test if none is acked for a long time.
func (r *stressRig) run(events int) {
	ctx, stop := context.WithCancel(r.Context())
	defer stop()
	watchdog := time.AfterFunc(patience, stop)
	defer watchdog.Stop()

	var handlers, clients sync.WaitGroup
	var acked atomic.Int64
	for first := range stressHandlers {
		handlers.Go(func() {
			for id := first; id < events && ctx.Err() == nil; {
				msg := event(fmt.Sprint("event ", id))
				msg.SetContext(ctx)
				if r.deliver(msg) == nil {
					id += stressHandlers
					acked.Add(1)
					watchdog.Reset(patience)
				}
			}
		})
	}
	for client := range stressClients {
		clients.Go(func() {
			for i := 0; int(acked.Load()) < events && ctx.Err() == nil; i++ {
				r.request(ctx, fmt.Sprint("request ", client, "/", i))
			}
		})
	}
	handlers.Wait()
	clients.Wait()
	require.NoError(r, ctx.Err(), "the service has stopped after %d events", acked.Load())
}

func (r *stressRig) check(events int) {
	r.await(0, "SELECT COUNT(*) FROM output_messages")
	assert.Equal(r, events, r.commits)
	attempts := 0
	for _, calls := range r.calls {
		attempts += calls
	}
	assert.Less(r, attempts, events*3/2, "more attempts have failed than those that were meant to")
	r.Logf("%d attempts, %d rows, %d outputs", attempts, len(r.committed.names), len(r.committed.outputs))
	assert.Equal(r, r.committed.increments, r.count("SELECT SUM(n) FROM counters"), "increments")
	wantSameSet(r, "rows", r.committed.names, r.names(r.Context(), r.db))
	wantSameSet(r, "outputs", r.committed.outputs, r.out.ids())
}

// wantSameSet prints only the differences, since the sets are large.
func wantSameSet(t testing.TB, what string, want, got []string) {
	t.Helper()
	without := func(all, others []string) []string {
		others = slices.Sorted(slices.Values(others))
		return slices.DeleteFunc(slices.Clone(all), func(name string) bool {
			_, isFound := slices.BinarySearch(others, name)
			return isFound
		})
	}
	assert.NotEmpty(t, want, what)
	assert.Empty(t, without(want, got), "%s that were reported as written are missing", what)
	assert.Empty(t, without(got, want), "%s exist that were not reported as written", what)
}

// handle lets only an event's first attempt fail on purpose, so that the test ends.
func (r *stressRig) handle(msg *message.Message) ([]*message.Message, error) {
	ctx, id := msg.Context(), msg.Metadata["event_id"]
	r.mu.Lock()
	r.calls[id]++
	call := r.calls[id]
	r.mu.Unlock()

	caller := r.newCaller(fmt.Sprint(id, "/", call))
	caller.isHandler, caller.mayInterrupt = true, call == 1
	if err := caller.work(ctx); err != nil {
		return nil, err
	}
	if call == 1 && caller.oneIn(8) {
		return nil, errNotYet
	}
	var returned []*message.Message
	if caller.oneIn(2) {
		name := caller.newName()
		returned, caller.written.outputs = append(returned, event(name)), append(caller.written.outputs, name)
	}
	middleware.AfterCommit(ctx, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.committed.add(caller.written)
		r.commits++
	})
	return returned, nil
}

func (r *stressRig) request(ctx context.Context, name string) {
	caller := r.newCaller(name)
	caller.mayInterrupt = true
	if err := caller.work(ctx); ctx.Err() == nil {
		assert.NoError(r, err, name)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.committed.add(caller.written)
}

// stressCaller is one attempt or request, or a goroutine of one. It changes only one of the shared rows, so the database
// has no deadlock to resolve.
type stressCaller struct {
	rig    *stressRig
	random *rand.Rand
	name   string
	row    int

	isHandler    bool
	isGoroutine  bool // It uses nothing but the handle, since only that is safe for concurrent use.
	mayInterrupt bool // It may cancel a statement that is running, which costs the connection.

	named   int
	written stressWrites
	unread  []sql.Result // of increments
}

func (r *stressRig) newCaller(name string) *stressCaller {
	random := rand.New(rand.NewPCG(r.seed, crc64.Checksum([]byte(name), crc64.MakeTable(crc64.ISO))))
	return &stressCaller{rig: r, random: random, name: name, row: random.IntN(stressRows)}
}

func (c *stressCaller) oneIn(n int) bool { return c.random.IntN(n) == 0 }

func (c *stressCaller) moment() time.Duration {
	return time.Duration(c.random.Int64N(int64(500 * time.Microsecond)))
}

func (c *stressCaller) newName() string {
	c.named++
	return fmt.Sprint(c.name, "/", c.named)
}

// work makes a few random calls, and then reads their results.
func (c *stressCaller) work(ctx context.Context) error {
	for range 3 {
		if err := c.call(ctx); err != nil {
			return err
		}
		if c.isHandler && !c.isGoroutine && c.oneIn(2) {
			if err := c.publish(ctx, &c.written); err != nil {
				return err
			}
		}
	}
	for _, result := range c.unread {
		affected, err := result.RowsAffected()
		assert.NoError(c.rig, err)
		assert.EqualValues(c.rig, 1, affected)
	}
	return nil
}

func (c *stressCaller) call(ctx context.Context) error {
	db := c.rig.joined
	switch kind := c.random.IntN(10); {
	case kind < 2:
		return c.write(ctx, db, &c.written)
	case kind == 2:
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		return errors.Join(c.write(ctx, conn, &c.written), conn.Close())
	case kind == 3:
		ended, cancel := context.WithCancel(ctx)
		cancel()
		assert.Error(c.rig, addName(ended, db, c.newName()))
	case kind == 4 && c.isHandler && !c.isGoroutine:
		return c.write(ctx, middleware.Tx(ctx), &c.written)
	case kind == 5 && !c.isGoroutine && c.oneIn(2):
		return c.fork(ctx)
	case kind == 6:
		c.optionally(ctx, c.runInTx)
	default:
		c.optionally(ctx, c.step)
	}
	return nil
}

// fork makes a call in each of two goroutines.
func (c *stressCaller) fork(ctx context.Context) error {
	var goroutines [2]*stressCaller
	for i := range goroutines {
		goroutine := c.rig.newCaller(c.newName())
		goroutine.row, goroutine.isHandler, goroutine.isGoroutine = c.row, c.isHandler, true
		goroutines[i] = goroutine
	}
	err := inGoroutines(len(goroutines), func(i int) error { return goroutines[i].call(ctx) })
	for _, goroutine := range goroutines {
		c.written.add(goroutine.written)
		c.unread = append(c.unread, goroutine.unread...)
	}
	return err
}

// optionally ignores the error of a transaction. If more than that is lost, the library must fail the attempt itself.
func (c *stressCaller) optionally(ctx context.Context, transaction func(context.Context, *stressWrites) error) {
	var written stressWrites
	if transaction(ctx, &written) == nil {
		c.written.add(written)
	}
}

func (c *stressCaller) runInTx(ctx context.Context, written *stressWrites) error {
	return middleware.RunInTx(ctx, c.rig.joined, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
		err := c.write(ctx, tx, written)
		if err == nil && !c.isGoroutine {
			err = c.publish(ctx, written)
		}
		if err == nil && c.oneIn(3) {
			return errNotYet
		}
		return err
	})
}

// step is a repository's own transaction, which ends in a random way.
func (c *stressCaller) step(ctx context.Context, written *stressWrites) error {
	stepCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err := c.rig.joined.BeginTx(stepCtx, nil)
	if err != nil {
		return err
	}
	if c.oneIn(2) { // Otherwise only the end of its context rolls it back.
		defer func() { _ = tx.Rollback() }()
	}
	if err := c.write(stepCtx, tx, written); err != nil {
		return err
	}
	if c.isHandler && !c.isGoroutine && c.oneIn(2) {
		if err := c.publish(ctx, written); err != nil {
			return err
		}
	}
	switch ending := c.random.IntN(8); {
	case ending == 0:
		return errors.Join(errNotYet, tx.Rollback())
	case ending == 1:
		return errNotYet
	case ending == 2:
		err := addName(stepCtx, tx, written.names[0])
		assert.Error(c.rig, err, "a duplicate")
		return err
	case ending == 3:
		cancel()
	case ending == 4 && c.mayInterrupt:
		defer time.AfterFunc(c.moment(), cancel).Stop()
		if err := c.write(stepCtx, tx, written); err != nil {
			return err
		}
		if !c.isHandler { // Nobody knows the outcome of a real commit that is interrupted.
			<-stepCtx.Done()
		}
	}
	return tx.Commit()
}

func (c *stressCaller) publish(ctx context.Context, written *stressWrites) error {
	name := c.newName()
	if err := publishName(ctx, c.rig.publisher, name); err != nil {
		return err
	}
	written.outputs = append(written.outputs, name)
	return nil
}

// stressSession is a sql.DB, a sql.Conn or a sql.Tx.
type stressSession interface {
	execer
	PrepareContext(ctx context.Context, query string) (*sql.Stmt, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// write increments the caller's row, and adds a name.
func (c *stressCaller) write(ctx context.Context, on stressSession, written *stressWrites) error {
	result, err := c.increment(ctx, on)
	if err != nil {
		return err
	}
	written.increments++
	c.unread = append(c.unread, result)
	name := c.newName()
	if err := addName(ctx, on, name); err != nil {
		return err
	}
	written.names = append(written.names, name)
	return nil
}

func (c *stressCaller) increment(ctx context.Context, on stressSession) (sql.Result, error) {
	switch c.random.IntN(4) {
	case 0:
		statement, err := on.PrepareContext(ctx, c.rig.increment)
		if err != nil {
			return nil, err
		}
		defer func() { _ = statement.Close() }()
		defer time.Sleep(c.moment())
		return statement.ExecContext(ctx, c.row)
	case 1:
		if on == c.rig.joined {
			return c.rig.shared.ExecContext(ctx, c.row)
		}
		if tx, ok := on.(*sql.Tx); ok && txscope.IsOfHandle(tx) {
			return tx.StmtContext(ctx, c.rig.shared).ExecContext(ctx, c.row)
		}
	case 2:
		if err := c.readLate(ctx, on); err != nil {
			return nil, err
		}
	}
	return on.ExecContext(ctx, c.rig.increment, c.row)
}

func (c *stressCaller) readLate(ctx context.Context, on stressSession) error {
	rows, err := on.QueryContext(ctx, "SELECT id FROM counters")
	if err != nil {
		return err
	}
	defer rows.Close()
	time.Sleep(c.moment())
	count := 0
	for rows.Next() {
		count++
	}
	if rows.Err() == nil {
		assert.Equal(c.rig, stressRows, count)
	}
	return rows.Err()
}
