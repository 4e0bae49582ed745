package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// randomRepository makes random calls on the handle from several goroutines, and notes which writes have succeeded.
type randomRepository struct {
	*joinRig
	seed       uint64
	background sync.WaitGroup

	mu       sync.Mutex
	attempts []*randomAttempt
	calls    map[string]uint64 // by event
}

type randomAttempt struct {
	isCommitted atomic.Bool
	written     []string // guarded by the repository's mutex
}

// handle fails a quarter of the first attempts, after their writes.
func (r *randomRepository) handle(ctx context.Context, event string) error {
	attempt := &randomAttempt{}
	r.mu.Lock()
	r.attempts = append(r.attempts, attempt)
	r.calls[event]++
	call := r.calls[event]
	r.mu.Unlock()
	middleware.AfterCommit(ctx, func() { attempt.isCommitted.Store(true) })

	// A goroutine's choices depend only on the seed and on its name.
	randomFor := func(name string) *rand.Rand {
		var stream uint64
		for _, c := range name {
			stream = 131*stream + uint64(c)
		}
		return rand.New(rand.NewPCG(r.seed, stream))
	}
	work := func(ctx context.Context, goroutine string) (err error) {
		name := fmt.Sprint(event, "/", call, "/", goroutine)
		for i, random := 0, randomFor(name); i < 2 && err == nil; i++ {
			var written []string
			written, err = r.write(ctx, random, fmt.Sprint(name, "/", i))
			r.mu.Lock()
			attempt.written = append(attempt.written, written...)
			r.mu.Unlock()
		}
		return err
	}
	r.background.Go(func() { // It may outlive the handler.
		if err := work(context.WithoutCancel(ctx), "late"); err != nil {
			assert.False(r, attempt.isCommitted.Load(), "a late call of a committed attempt has failed: %v", err)
		}
	})
	err := inGoroutines(3, func(i int) error { return work(ctx, fmt.Sprint(i)) })
	if assert.NoError(r, err) && call == 1 && randomFor(event).IntN(4) == 0 {
		return errNotYet
	}
	return err
}

// write makes one random use of the handle. It returns the names that the handle has reported as written.
func (r *randomRepository) write(ctx context.Context, random *rand.Rand, name string) (written []string, err error) {
	switch kind := random.IntN(8); kind {
	case 0:
		err = r.insertName(ctx, name)
	case 1: // Each goroutine of an enclosing step has a transaction of its own.
		var inner [2][]string
		randoms := [2]*rand.Rand{rand.New(rand.NewPCG(random.Uint64(), 0)), rand.New(rand.NewPCG(random.Uint64(), 1))}
		err = middleware.RunInTx(ctx, r.joined, sql.LevelDefault, func(ctx context.Context, tx *sql.Tx) error {
			return errors.Join(addName(ctx, tx, name), inGoroutines(2, func(i int) (err error) {
				inner[i], err = r.writeInTx(ctx, 2+randoms[i].IntN(5), fmt.Sprint(name, "/", i))
				return err
			}))
		})
		written = append(inner[0], inner[1]...)
	default:
		return r.writeInTx(ctx, kind, name)
	}
	if err != nil {
		return nil, err
	}
	return append(written, name), nil
}

// writeInTx writes in a transaction, which ends in the given way.
func (r *randomRepository) writeInTx(ctx context.Context, ending int, name string) (written []string, err error) {
	txCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err := r.joined.BeginTx(txCtx, nil)
	if err != nil {
		return nil, err
	}
	defer func() { _ = tx.Rollback() }()
	if err := addName(ctx, tx, name); err != nil {
		return nil, err
	}
	switch ending {
	case 2:
		return nil, tx.Rollback()
	case 3: // A statement fails.
		assert.Error(r, addName(ctx, tx, name))
		return nil, tx.Rollback()
	case 4: // Package database/sql rolls back in a goroutine of its own.
		cancel()
		assert.Error(r, tx.Commit())
		return nil, nil
	}
	if err := tx.Commit(); err != nil {
		return nil, err
	}
	return []string{name}, nil
}

func TestJoinDBCommitsExactlyTheWritesThatItHasReported(t *testing.T) {
	t.Parallel()
	events, seeds := 12, uint64(1)
	if need.Long() {
		events, seeds = 40, 10
	}
	for mode, drivers := range map[string][]testdb.Driver{
		"middleware": testdb.Servers, "plugin": {testdb.PGX}, "Groups": testdb.Servers, "Batch": testdb.Remote,
		"ChainTransactions": {testdb.PGX},
	} {
		for seed := range seeds {
			t.Run(fmt.Sprint(mode, "/seed ", seed), func(t *testing.T) {
				t.Parallel()
				testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
					if database.Driver == testdb.SQLite {
						// A late goroutine writes on the pool, where it waits for the transactions of later messages.
						database.DSN = testdb.SQLiteDSN(database.Name, time.Minute)
					}
					base := newRig(t, database)
					if mode == "ChainTransactions" {
						base.db = openPipelined(t, database)
						base.open(base.db)
					}
					r := &randomRepository{joinRig: asJoined(base), seed: seed, calls: map[string]uint64{}}
					r.runEvents(mode, events)
					r.background.Wait()

					var want []string
					commits := 0
					for _, attempt := range r.attempts {
						if attempt.isCommitted.Load() {
							want, commits = append(want, attempt.written...), commits+1
						}
					}
					require.Equal(t, events, commits)
					require.Greater(t, len(r.attempts), events, "no attempt has failed")
					r.wantCommittedAndClear(want...)
				})
			})
		}
	}
}

// runEvents returns when each event has had its effect.
func (r *randomRepository) runEvents(mode string, events int) {
	handler := func(msg *message.Message) error { return r.handle(msg.Context(), msg.Metadata["event_id"]) }
	if mode == "middleware" {
		r.consume(handler, r.deduplication())
		for i := range events {
			if r.deliver(event(fmt.Sprint(i))) != nil {
				r.deliverAndWantAck(event(fmt.Sprint(i)))
			}
		}
		return
	}
	options := []middleware.PluginOption{middleware.Retry(middleware.RetryPolicy{ImmediateBackoff: time.Millisecond})}
	switch mode {
	case "Groups":
		options = append(options, middleware.Groups(4))
	case "ChainTransactions":
		options = append(options, middleware.ChainTransactions())
	case "Batch":
		options = append(options, middleware.Groups(4))
		handler = middleware.Batch(func(ctx context.Context, msgs []*message.Message) error {
			return inGoroutines(len(msgs), func(i int) error { // The handler may use either context.
				return r.handle([]context.Context{ctx, msgs[i].Context()}[i%2], msgs[i].Metadata["event_id"])
			})
		})
	}
	broker := aheadtest.NewSingleShard()
	for i := range events {
		broker.Send(event(fmt.Sprint(i)))
	}
	r.router.AddPlugin(deduplicate(r.store, byID, options...))
	r.router.AddConsumerHandler("stock", "orders", broker, handler)
	defer r.run(r.router)()
	broker.AwaitAcks(r)
}
