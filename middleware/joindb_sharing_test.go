package middleware_test

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Package database/sql locks a driver's connection again when a result is read or a statement is closed. If another caller
// has that connection by then and waits for a row, the two can deadlock where the database does not see it.

const (
	takeRow    = "UPDATE effects SET n = n + 1"
	waitForRow = "UPDATE effects SET n = n + 10"
)

// lateUses each run a statement, call meanwhile, and then use what the statement has left.
var lateUses = map[string]func(ctx context.Context, db *sql.DB, query string, meanwhile func()) error{
	"RowsAffected": func(ctx context.Context, db *sql.DB, query string, meanwhile func()) error {
		result, err := db.ExecContext(ctx, query)
		if meanwhile(); err == nil {
			_, err = result.RowsAffected()
		}
		return err
	},
	"Stmt.Close": func(ctx context.Context, db *sql.DB, query string, meanwhile func()) error {
		statement, err := db.PrepareContext(ctx, query)
		if err != nil {
			return err
		}
		_, err = statement.ExecContext(ctx)
		meanwhile()
		return errors.Join(err, statement.Close())
	},
}

// sharedRowRig runs handlers at once, on one row.
type sharedRowRig struct {
	*joinRig
	bodies    sync.Map // by event
	callers   sync.WaitGroup
	isWaiting chan struct{}   // closed when waitForRow is sent
	limit     context.Context //nolint:containedctx // Its end resolves a deadlock, and fails the test.
}

func onSharedRow(t *testing.T, test func(r *sharedRowRig)) {
	t.Helper()
	onJoined(t, testdb.Remote, func(base *joinRig) {
		r := &sharedRowRig{joinRig: base, isWaiting: make(chan struct{})}
		r.exec("INSERT INTO effects VALUES ('stock', 0)")
		announce := sync.OnceFunc(func() { close(r.isWaiting) })
		r.hook(func(_ context.Context, e sqlhook.Event) error {
			if e.Query == waitForRow {
				announce()
			}
			return nil
		})
		r.consume(func(msg *message.Message) error {
			body, _ := r.bodies.Load(msg.Metadata["event_id"])
			return body.(txBody)(msg.Context())
		}, r.deduplication())
		limit, cancel := context.WithTimeout(r.Context(), patience)
		defer cancel()
		r.limit = limit

		test(r)
		r.callers.Wait()
		require.NoError(r, limit.Err(), "the callers have waited for each other")
		r.want(11, "SELECT n FROM effects")
	})
}

// start runs a handler in the background.
func (r *sharedRowRig) start(id string, body txBody) {
	r.bodies.Store(id, body)
	msg := event(id)
	msg.SetContext(r.limit)
	r.callers.Go(func() { assert.NoError(r, r.deliver(msg), id) })
}

func (r *sharedRowRig) waitFor(done <-chan struct{}) {
	select {
	case <-done:
	case <-r.limit.Done():
	}
}

func TestJoinDBDoesNotMakeAHandlerWaitForAnotherOnesStatement(t *testing.T) {
	t.Parallel()
	for name, useLate := range lateUses {
		t.Run(name, func(t *testing.T) {
			onSharedRow(t, func(r *sharedRowRig) {
				r.start("has the row", func(ctx context.Context) error {
					return useLate(ctx, r.joined, takeRow, func() {
						r.start("waits for the row", func(ctx context.Context) error {
							_, err := r.joined.ExecContext(ctx, waitForRow)
							return err
						})
						r.waitFor(r.isWaiting)
					})
				})
			})
		})
	}
}

// The second handler gets the request's connection of the pool, so the request may wait for it, as on any pool. The first
// handler must not wait for the request.
func TestJoinDBDoesNotMakeAHandlerWaitForARequest(t *testing.T) {
	t.Parallel()
	for name, useLate := range lateUses {
		t.Run(name, func(t *testing.T) {
			onSharedRow(t, func(r *sharedRowRig) {
				hasRow, goOn := make(chan struct{}), make(chan struct{})
				r.start("has the row", func(ctx context.Context) error {
					err := statementBody(takeRow)(ctx)
					close(hasRow)
					r.waitFor(goOn)
					return errors.Join(err, r.insertName(ctx, "handler"))
				})
				r.waitFor(hasRow)
				assert.NoError(r, useLate(r.limit, r.joined, "INSERT INTO names VALUES ('request')", func() {
					r.start("waits for the row", statementBody(waitForRow))
					r.waitFor(r.isWaiting)
					time.AfterFunc(headStart, func() { close(goOn) })
				}))
			})
		})
	}
}

// A handle has a goroutine, and nobody can close it without its pool. So a handler that calls JoinDB must not get a new one.
func TestJoinDBReturnsOneHandleForEachPool(t *testing.T) {
	t.Parallel()
	pool, other := testdb.Open(t, testdb.SQLite), testdb.Open(t, testdb.SQLite)
	var handles [8]*sql.DB
	require.NoError(t, inGoroutines(len(handles), func(i int) error {
		handles[i] = join(t, pool)
		return handles[i].Ping()
	}))
	for _, handle := range handles {
		require.True(t, handle == middleware.JoinDB(pool), "the pool has a second handle")
	}
	require.NoError(t, handles[0].Close())
	require.NoError(t, join(t, other).Ping(), "another pool has got the same handle")
}
