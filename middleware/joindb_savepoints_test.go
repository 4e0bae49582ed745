package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Each name takes rows in the server's statistics of statements.
func TestSavepointNamesAreReusedAfterGarbageCollections(t *testing.T) { //nolint:paralleltest // all tests share the names
	r := asJoined(sqliteRig(t))
	var mu sync.Mutex
	names := map[string]bool{}
	r.hook(func(_ context.Context, e sqlhook.Event) error {
		mu.Lock()
		defer mu.Unlock()
		if name, ok := strings.CutPrefix(e.Query, "SAVEPOINT "); ok {
			names[name] = true
		}
		return nil
	})
	nothing := func(context.Context, *sql.Tx) error { return nil }
	for range 10 {
		require.NoError(t, r.runAsHandler(func(ctx context.Context) error {
			assert.NoError(t, middleware.RunInTx(ctx, r.store.DB(), sql.LevelDefault, nothing))
			return middleware.RunInTx(ctx, r.joined, sql.LevelDefault, nothing)
		}))
		runtime.GC()
		runtime.GC() // A sync.Pool survives one.
	}
	require.NotEmpty(t, names)
	require.LessOrEqual(t, len(names), 3, names)
}

// mixedSteps runs steps of which some roll back, and returns the names that the others have added.
func (r *joinRig) mixedSteps(ctx context.Context, prefix string, steps int) (kept []string) {
	for i := range steps {
		name := fmt.Sprint(prefix, "/", i)
		tx := r.beginAndInsert(ctx, name)
		switch i % 7 {
		case 2:
			assert.NoError(r, tx.Rollback())
		case 5:
			assert.Error(r, addName(ctx, tx, name))
			assert.NoError(r, tx.Rollback())
		default:
			assert.NoError(r, tx.Commit())
			kept = append(kept, name)
		}
	}
	return kept
}

// wantFewLocks checks the transaction of ctx. On PostgreSQL, each open savepoint that has written keeps a lock, and the
// server has room for 64 locks per connection by default.
func (r *joinRig) wantFewLocks(ctx context.Context) {
	if core.StoreOf(r.store).Database().Dialect != sqldb.PostgreSQL {
		return
	}
	const query = "SELECT COUNT(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"
	var locks int
	assert.NoError(r, r.joined.QueryRowContext(ctx, query).Scan(&locks))
	assert.LessOrEqual(r, locks, 40, "the locks of savepoints pile up")
}

func TestJoinDBRunsAThousandStepsInOneMessage(t *testing.T) {
	onJoined(t, testdb.Servers, func(r *joinRig) {
		var kept []string
		require.NoError(r, r.runAsHandler(func(ctx context.Context) error {
			kept = r.mixedSteps(ctx, "step", 1000)
			r.wantFewLocks(ctx)
			return nil
		}))
		wantSameSet(r, "rows", kept, r.names(r.Context(), r.db))
	})
}

// The time is virtual, because a slow handler would get no transaction groups.
func TestJoinDBBoundsTheSavepointsOfATransactionGroup(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		synctest.Test(t, func(t *testing.T) {
			const events = 50
			r := asJoined(newRig(t, database))
			var mu sync.Mutex
			var kept []string
			sizes := map[*sql.Tx]int{}
			broker := aheadtest.NewSingleShard()
			for id := range events {
				broker.Send(event(fmt.Sprint(id)))
			}
			r.group(broker, 0, func(msg *message.Message) error {
				ctx := msg.Context()
				names, tx := r.mixedSteps(ctx, msg.UUID, 7), middleware.Tx(ctx)
				r.wantFewLocks(ctx)
				middleware.AfterCommit(ctx, func() {
					mu.Lock()
					defer mu.Unlock()
					kept = append(kept, names...)
					sizes[tx]++
				})
				return nil
			})
			synctest.Wait()
			assert.Greater(r, slices.Max(slices.Collect(maps.Values(sizes))), 10, "the transaction groups are too small")
			wantSameSet(r, "rows", kept, r.names(r.Context(), r.db))
			assert.Len(r, kept, 5*events)
		})
	})
}

func TestJoinDBLeavesTheReleaseOfAFewStepsToTheCommit(t *testing.T) {
	onJoined(t, testdb.Servers, func(r *joinRig) {
		var releases atomic.Int64
		r.hook(func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && strings.HasPrefix(e.Query, "RELEASE") {
				releases.Add(1)
			}
			return nil
		})
		releasesOf := func(steps int) (count int64) {
			require.NoError(r, r.runAsHandler(func(ctx context.Context) error {
				releases.Store(0)
				for i := range steps {
					assert.NoError(r, r.beginAndInsert(ctx, fmt.Sprint(r.attempts, "/", i)).Commit())
				}
				count = releases.Load()
				return nil
			}))
			return count
		}
		assert.Zero(r, releasesOf(8))
		assert.Positive(r, releasesOf(100), "the open savepoints have no bound")
		assert.Zero(r, releasesOf(8), "the bound counts the steps of an earlier transaction")
		r.want(8+100+8, "SELECT COUNT(*) FROM names")
	})
}

// The release of an earlier savepoint would also end the handler's own.
func TestJoinDBKeepsASavepointThatTheHandlerBeginsBetweenSteps(t *testing.T) {
	onJoined(t, testdb.Servers, func(r *joinRig) {
		require.NoError(r, r.runAsHandler(func(ctx context.Context) error {
			assert.NoError(r, r.beginAndInsert(ctx, "before").Commit())
			assert.Equal(r, errNotYet, r.effectInRunInTx(func(ctx context.Context) error {
				r.mixedSteps(ctx, "undone", 50)
				return errNotYet
			})(ctx))
			return r.beginAndInsert(ctx, "after").Commit()
		}))
		r.wantCommittedAndClear("before", "after")
		r.wantEffectCountAndClear(0, "the enclosing savepoint")
	})
}

// The step destroys its own savepoint. If an earlier one that was left open had the same name, the rollback would go there.
func TestJoinDBNeverRollsBackToTheSavepointOfAnEarlierStep(t *testing.T) {
	onJoined(t, []testdb.Driver{testdb.PGX, testdb.MySQL, testdb.SQLite}, func(r *joinRig) {
		assert.ErrorContains(r, r.runAsHandler(func(ctx context.Context) error {
			assert.NoError(r, r.beginAndInsert(ctx, "earlier").Commit())
			must(r.joined.ExecContext(ctx, "SAVEPOINT mine"))(r)
			tx := r.beginAndInsert(ctx, "later")
			must(tx.Exec("ROLLBACK TO SAVEPOINT mine"))(r)
			_ = tx.Rollback() // as a deferred one does
			return nil
		}), "roll back to a savepoint")
		r.wantCommittedAndClear()
	})
}

// PostgreSQL keeps that mode until the savepoint is released.
func TestJoinDBEndsTheReadOnlyModeOfAStep(t *testing.T) {
	onJoined(t, []testdb.Driver{testdb.PGX}, func(r *joinRig) {
		for _, statement := range []string{
			"SET TRANSACTION READ ONLY", "SELECT 1; SET TRANSACTION READ ONLY", "SELECT set_config('transaction_read_only', 'on', true)",
		} {
			assert.NoError(r, r.runAsHandler(func(ctx context.Context) error {
				tx := r.beginAndInsert(ctx, "before")
				must(tx.Exec(statement))(r)
				assert.NoError(r, tx.Commit())
				return r.insertName(ctx, "after")
			}), statement)
			r.wantCommittedAndClear("before", "after")
		}
	})
}

func TestJoinDBGoesOnAfterAStepCouldNotBegin(t *testing.T) {
	t.Parallel()
	virtual(t, func(base *rig) {
		r, refused := asJoined(base), errors.New("the savepoint is refused")
		r.hook(func(_ context.Context, e sqlhook.Event) error {
			if e.Step == sqlhook.Statement && strings.HasPrefix(e.Query, "SAVEPOINT joined_step_") {
				return refused
			}
			return nil
		})
		require.NoError(r, r.runAsHandler(func(ctx context.Context) error {
			_, err := r.joined.BeginTx(ctx, nil)
			assert.ErrorIs(r, err, refused)
			return r.insertName(ctx, "after")
		}))
		r.wantCommittedAndClear("after")
	})
}
