package handlertest

import (
	"cmp"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// TestOverlap finds a handler that loses updates of a row that entities share, because it reads the row without a lock,
// or under a mutex. It keeps one message's transaction open after the handler has returned, until a second message
// waits for that transaction or fails. It also starts a second message before each statement of the first, until one has
// to wait. Both messages must take effect each time, so allow for two events per statement.
//
// Its arguments, isolation level and tables are as in [Test]. Each event must have a new entity, and all must change the
// same row, such as one product's stock. Effect must read that row: a count of other rows misses every lost update. Let
// the events share no other row, because its lock would hide the missing one.
//
// It also fails where it cannot judge: on SQLite, with a pool of fewer than three connections, if the two messages
// change different rows, and if the second neither waits in the database nor returns within 10 s. MySQL and MariaDB
// show locks only to privileged users, so there a statement counts as waiting once it has run for 2 s longer than the
// first message's handler. If the handler then fails, as with an optimistic lock, the test is repeated there with two
// events in the first transaction.
func TestOverlap(t testing.TB, db *sql.DB, handler message.NoPublishHandlerFunc, newMessage func() *message.Message, effect string) {
	t.Helper()
	atWeakestLevel(t, db, effect, func(r *rig) error {
		if r.store.Database().Dialect == sqldb.SQLite {
			return errors.New("cannot judge on SQLite, which has one writer at a time: use PostgreSQL, MySQL or MariaDB")
		}
		if r.store.MaxTransactions() < 2 {
			return errors.New("cannot judge, because the pool allows one transaction: give SetMaxOpenConns at least 3")
		}
		r.handler, r.newMessage, r.broker, r.end = handler, newMessage, make(source), func() {}
		o := &overlap{
			rig: r, pending: make(chan *message.Message, 1), extra: make(chan *message.Message, 1),
			returned: make(chan error, 1), met: make(chan error, 1),
		}
		// A handler may fail instead of waiting, as with NOWAIT. Its retries must outlast the first message's commit.
		return r.withRouter(t, r.broker, o.handle, o.run, middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Second}))
	})
}

// secondPrefix begins the deduplication key of the message that runs while another one's transaction is open.
const secondPrefix = "second-"

// overlap runs two messages so that the second meets the uncommitted writes of the first.
type overlap struct {
	*rig
	pending  chan *message.Message // the second message, until the first one's handler has succeeded
	extra    chan *message.Message // another event for the first message's transaction
	session  atomic.Int64          // the database's id of the second message's connection
	returned chan error            // the result of the second message's first attempt
	met      chan error            // the result of awaitConflict

	pause atomic.Pointer[func()] // for the statements of the next attempt
}

func (o *overlap) run(ctx context.Context) error {
	var statements atomic.Int64 // They are counted once, because a handler's number may grow with each event.
	o.pause.Store(new(func() { statements.Add(1) }))
	once, err := o.deliver(ctx, 1)
	if err != nil || once == 0 {
		return cmp.Or(err, fmt.Errorf("cannot judge, because a message has not changed %q", o.query))
	}
	err = o.round(ctx, 2*once)
	failedAfterWaiting := len(o.returned) > 0 && <-o.returned != nil
	for statement, hasPassed := int64(2), true; err == nil && hasPassed && statement <= statements.Load(); statement++ {
		hasPassed, err = o.interleave(ctx, statement, 2*once)
	}
	if err != nil || !failedAfterWaiting || o.store.Database().Dialect != sqldb.MySQL {
		return err
	}
	// Without a lock both messages write the same value, for which MySQL reports no affected row. A handler that fails
	// on that looks like an optimistic lock. With two events in the first transaction, the values differ.
	o.extra <- o.newMessage().Copy()
	return o.round(ctx, 3*once)
}

// round overlaps two transactions, which together must change the effect by want.
func (o *overlap) round(ctx context.Context, want int64) error {
	before, err := o.effect(ctx)
	if err != nil {
		return err
	}
	second := o.newMessage().Copy()
	second.Metadata.Set(keyField, secondPrefix+rand.Text())
	o.session.Store(0)
	o.pending <- second
	if _, err := o.deliver(ctx, 1); err != nil || len(o.met) == 0 {
		return cmp.Or(err, errors.New("cannot judge, because the handler has dropped a message: is each one a new event?"))
	}
	failure := cmp.Or(o.done(second), o.held(ctx))
	after, err := o.effect(ctx)
	if failure != nil || err != nil || after-before == want {
		return cmp.Or(failure, err, <-o.met)
	}
	return o.lostUpdate(after-before, want)
}

func (o *overlap) lostUpdate(got, want int64) error {
	return fmt.Errorf("overlapping messages have changed %q by %d instead of %d, so an update is lost. Read the row "+
		"with FOR UPDATE, or change it in one statement. A mutex is released before the commit", o.query, got, want)
}

// interleave starts a second message before a statement of the first, if that has so many. A round is not enough: an
// INSERT with ON CONFLICT DO NOTHING waits for an uncommitted write, but takes no lock. The pause can only miss a fault.
// It reports whether the second message has passed the first. If it had to wait, so it would at each later statement.
func (o *overlap) interleave(ctx context.Context, statement, want int64) (bool, error) {
	before, err := o.effect(ctx)
	if err != nil {
		return false, err
	}
	second := o.newMessage().Copy()
	second.Metadata.Set(keyField, rand.Text())
	var seen atomic.Int64
	var hasPassed atomic.Bool
	o.pause.Store(new(func() {
		if seen.Add(1) == statement {
			o.broker <- second
			select {
			case <-second.Acked():
				hasPassed.Store(true)
			case <-time.After(time.Second):
			}
		}
	}))
	if _, err := o.deliver(ctx, 1); err != nil || seen.Load() < statement {
		return false, err
	}
	failure := cmp.Or(o.done(second), o.held(ctx))
	after, err := o.effect(ctx)
	if failure != nil || err != nil || after-before == want {
		return hasPassed.Load(), cmp.Or(failure, err)
	}
	return false, o.lostUpdate(after-before, want)
}

func (o *overlap) handle(msg *message.Message) error {
	ctx, began := msg.Context(), time.Now()
	if strings.HasPrefix(msg.Metadata.Get(keyField), secondPrefix) && o.session.Load() == 0 {
		session, err := o.ask(ctx, "SELECT pg_backend_pid()", "SELECT CONNECTION_ID()")
		if err == nil {
			o.session.Store(session)
			err = o.handler(msg)
			o.returned <- err
		}
		return err
	}
	o.beforeStatement.Store(o.pause.Swap(nil))
	err := o.handler(msg)
	o.beforeStatement.Store(nil)
	if err == nil && len(o.extra) > 0 {
		extra := <-o.extra
		extra.SetContext(ctx)
		if err := o.handler(extra); err != nil {
			return middleware.Permanent(fmt.Errorf("cannot judge, because two events cannot share a transaction: %w", err))
		}
	}
	if err == nil && len(o.pending) > 0 {
		o.broker <- <-o.pending
		o.met <- o.awaitConflict(ctx, time.Since(began))
	}
	return err
}

// awaitConflict returns nil once the second message has failed, or waits for the transaction of ctx. A fixed pause
// would not do: a slow second message could read after the commit, and so pass without a lock.
func (o *overlap) awaitConflict(ctx context.Context, handlerTime time.Duration) error {
	for deadline := time.Now().Add(patience / 2); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		if len(o.returned) > 0 {
			if <-o.returned != nil {
				return nil
			}
			return errors.New("cannot judge, because two messages have not waited for each other: let all change the same row")
		}
		waiting, err := o.ask(ctx,
			fmt.Sprintf("SELECT COUNT(*) WHERE pg_backend_pid() = ANY(pg_blocking_pids(%d))", o.session.Load()),
			fmt.Sprintf("SELECT COUNT(*) FROM information_schema.processlist WHERE id = %d AND info IS NOT NULL AND time >= %.0f",
				o.session.Load(), 2+handlerTime.Seconds()))
		if err != nil || waiting > 0 {
			return err
		}
	}
	return fmt.Errorf("cannot judge, because a second message has neither waited in the database nor returned within %v. "+
		"Does it wait for a lock in memory? That would not stop other instances", patience/2)
}

// ask runs the query of the store's dialect in the transaction of ctx.
func (o *overlap) ask(ctx context.Context, onPostgreSQL, onMySQL string) (n int64, err error) {
	query := onMySQL
	if o.store.Database().Dialect == sqldb.PostgreSQL {
		query = onPostgreSQL
	}
	err = middleware.Tx(ctx).QueryRowContext(ctx, query).Scan(&n)
	return n, err
}
