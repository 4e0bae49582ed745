// Package storetest has what a deduplicator.Store promises as a test, for databases that this
// module does not know: another version, a fork, or one behind a pooler.
//
//	func TestDatabase(t *testing.T) { storetest.Test(t, db) }
package storetest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/scratch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
)

// Test checks on db, a pool of two connections or more, what a store with opts promises: each
// promise is a subtest. It works in tables of its own, which it drops at the end, and takes
// about 15 seconds.
func Test(t *testing.T, db *sql.DB, opts ...deduplicator.Option) {
	t.Helper()
	// The promises need two transactions at once, also on a pool of two.
	opts = append(slices.Clone(opts), deduplicator.MaxTransactions(16))
	s := &suite{opts: opts}
	s.store = scratch.Open(t, db, func(ctx context.Context, e sqlhook.Event) error {
		if f, ok := ctx.Value(faultKey{}).(*fault); ok && e.Step == f.step && f.isArmed.Swap(false) {
			return sqlhook.ErrCut
		}
		return nil
	}, opts, "{effects}", "{stock}")
	s.db = core.StoreOf(s.store).Database()
	if sqldb.NeedAllTables(s.db) != nil {
		t.Fatal("storetest: leave deduplicator.MinimalTables out: the test needs all tables, and drops them at its end")
	}
	for _, table := range []string{
		// Group Replication needs a primary key. One on id would hide an effect that is doubled.
		"{effects} (nonce varchar(40) PRIMARY KEY, id varchar(100) NOT NULL)",
		"{stock} (id integer PRIMARY KEY, qty integer NOT NULL)",
	} {
		if _, err := s.db.ExecContext(t.Context(), s.db.Bind("CREATE TABLE "+table)); err != nil {
			t.Fatal(err)
		}
	}
	for _, promise := range []struct {
		name string
		test func(*kit)
	}{
		{"a message has its effect once", once},
		{"what fails leaves nothing and can come again", failures},
		{"several messages can share a transaction", groups},
		{"a copy waits for the message in work, and others do not", waits},
		{"messages that change the same rows all have their effect", conflicts},
		{"a lost answer to the commit is found out", lostAnswers},
		{"a handler that ends its transaction is found out", endedTx},
		{"keys and handlers are exact", keys},
		{"other content under a key is a conflict", content},
		{"what is too old to be proven new is refused", ages},
		{"a held message has its effect once", held},
		{"an entity's held messages are tried in order", heldInOrder},
		{"stored messages are numbered in ascending order", numbers},
		{"outputs are sent in order", outputs},
		{"a handler belongs to one service and has one leader", members},
		{"a message that kills its process is counted", suspects},
	} {
		t.Run(promise.name, func(t *testing.T) {
			k := &kit{T: t, suite: s, handler: "storetest-" + rand.Text()}
			promise.test(k)
			k.eventually("the store's connections to be free", func() bool { return s.db.Stats().InUse == 0 })
		})
	}
}

// suite is what the subtests share.
type suite struct {
	store *deduplicator.Store
	db    *sqldb.Database
	opts  []deduplicator.Option
}

// fault cuts the connection at the next step of its kind, once it is armed. It travels in one message's context, so
// that it cannot hit a transaction that the store runs in the background.
type fault struct {
	step    sqlhook.Step
	isArmed atomic.Bool
}

type faultKey struct{}

// kit is what one subtest works with.
type kit struct {
	*testing.T
	*suite
	handler string // unique
}

// patience ends what hangs.
const patience = time.Minute

// await receives from a channel, and fails the test after [patience]. A database may abort any transaction, so the
// awaited event may never happen.
func await[V any](k *kit, what string, from <-chan V) (value V) {
	k.Helper()
	select {
	case value = <-from:
	case <-time.After(patience):
		k.Fatalf("waited %v for %s", patience, what)
	}
	return value
}

// eventually waits for what nobody reports.
func (k *kit) eventually(what string, done func() bool) {
	k.Helper()
	for began := time.Now(); !done(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > patience {
			k.Fatalf("waited %v for %s", patience, what)
		}
	}
}

// must ends the subtest if a step of its set-up has failed.
func (k *kit) must(err error) {
	k.Helper()
	if err != nil {
		k.Fatal(err)
	}
}

// report fails the subtest if err is not nil, and lets it go on.
func (k *kit) report(err error) {
	k.Helper()
	if err != nil {
		k.Error(err)
	}
}

// exec runs a statement outside any transaction. It names tables as for [sqldb.Database.Bind].
func (k *kit) exec(statement string, args ...any) {
	k.Helper()
	_, err := k.db.ExecContext(k.Context(), k.db.Bind(statement), args...)
	k.must(err)
}

// reopen returns another store on the same tables, with one more option.
func (k *kit) reopen(option deduplicator.Option) *deduplicator.Store {
	k.Helper()
	store, err := deduplicator.Open(k.Context(), k.db.DB, append(k.opts, deduplicator.Prefix(k.db.Prefix), option)...)
	k.must(err)
	return store
}

func (k *kit) claim(key string) core.Claim {
	return core.Claim{Handler: k.handler, Key: key, Published: time.Now()} // opts may have a Retention
}

type work = func(ctx context.Context, tx *core.Tx) error

// effect is work that inserts a row.
func (k *kit) effect(id string) work {
	return func(ctx context.Context, tx *core.Tx) error {
		_, err := tx.ExecContext(ctx, k.db.Bind("INSERT INTO {effects} (nonce, id) VALUES (?, ?)"), rand.Text(), k.handler+id)
		return err
	}
}

// effects checks how often an effect is committed.
func (k *kit) effects(id string, want int) {
	k.Helper()
	var n int
	k.must(k.db.QueryRowContext(k.Context(), k.db.Bind("SELECT COUNT(*) FROM {effects} WHERE id = ?"), k.handler+id).Scan(&n))
	if n != want {
		k.Errorf("effect %q is there %d times, want %d", id, n, want)
	}
}

// outcome is how Process ended. After runtime.Goexit all is zero.
type outcome struct {
	isNew    bool
	err      error
	panicked any
}

func (o outcome) String() string {
	return fmt.Sprintf("(new %v, error %v, panic %v)", o.isNew, o.err, o.panicked)
}

func (k *kit) start(ctx context.Context, claim core.Claim, do work) <-chan outcome {
	ended := make(chan outcome, 1)
	go func() {
		var o outcome
		defer func() {
			o.panicked = recover()
			ended <- o
		}()
		o.isNew, o.err = core.StoreOf(k.store).Process(ctx, claim, do)
	}()
	return ended
}

func (k *kit) process(claim core.Claim, do work) outcome {
	k.Helper()
	return await(k, "Process to return", k.start(k.Context(), claim, do))
}

// isNew processes a message that must be new.
func (k *kit) isNew(claim core.Claim, do work) {
	k.Helper()
	if o := k.process(claim, do); o != (outcome{isNew: true}) {
		k.Errorf("key %.40q: %v, want it new", claim.Key, o)
	}
}

// isCopy processes a message that must be known.
func (k *kit) isCopy(claim core.Claim) {
	k.Helper()
	o := k.process(claim, func(context.Context, *core.Tx) error { return errors.New("the work of a copy was called") })
	if o != (outcome{}) {
		k.Errorf("key %.40q: %v, want a copy", claim.Key, o)
	}
}

// begin returns when the work of a new message has begun. It ends with finish.
func (k *kit) begin(key string) (finish func() outcome) {
	k.Helper()
	begun, end := make(chan struct{}), make(chan struct{})
	var first sync.Once // the database may abort the transaction, and the work runs again
	ended := k.start(k.Context(), k.claim(key), func(ctx context.Context, tx *core.Tx) error {
		first.Do(func() { close(begun) })
		select {
		case <-end:
		case <-ctx.Done():
		}
		return k.effect(key)(ctx, tx)
	})
	await(k, "the work of a new message to begin", begun)
	return func() outcome {
		k.Helper()
		close(end)
		return await(k, "Process to return after its work", ended)
	}
}
