package middleware_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// sessionRig has a repository that takes a lock of its session, which no rollback releases.
type sessionRig struct {
	*joinRig
	mode string

	lock, unlock string
	countLocks   string
	ownSession   string
	findSessions string // A list of ids follows.
	deadlock     string // It fails like a deadlock's victim.
}

func onSessions(t *testing.T, test func(r *sessionRig)) {
	t.Helper()
	t.Parallel()
	first := need.RowOf(t)
	for i, mode := range []string{"middleware", "plugin", "Groups"} {
		t.Run(mode, func(t *testing.T) {
			onJoined(t, testdb.InTurn(first+i, testdb.Remote), func(base *joinRig) { test(newSessionRig(base, mode)) })
		})
	}
}

func newSessionRig(base *joinRig, mode string) *sessionRig {
	base.db.SetMaxIdleConns(testdb.PoolSize)
	base.exec("INSERT INTO names VALUES ('taken')")
	key := rand.Int32() // All tests on the server share the keys.
	if core.StoreOf(base.store).Database().Dialect == sqldb.MySQL {
		return &sessionRig{
			joinRig: base, mode: mode,
			lock:         fmt.Sprintf("DO GET_LOCK('%d', 3600)", key),
			unlock:       fmt.Sprintf("DO RELEASE_LOCK('%d')", key),
			countLocks:   fmt.Sprintf("SELECT 1 - IS_FREE_LOCK('%d')", key),
			ownSession:   "SELECT CONNECTION_ID()",
			findSessions: "SELECT COUNT(*) FROM information_schema.processlist WHERE id IN ",
			deadlock:     "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
		}
	}
	return &sessionRig{
		joinRig: base, mode: mode,
		lock:         fmt.Sprintf("SELECT pg_advisory_lock(%d)", key),
		unlock:       fmt.Sprintf("SELECT pg_advisory_unlock(%d)", key),
		countLocks:   fmt.Sprintf("SELECT COUNT(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = 0 AND objid = %d", key),
		ownSession:   "SELECT pg_backend_pid()",
		findSessions: "SELECT COUNT(*) FROM pg_stat_activity WHERE pid IN ",
		deadlock:     raising("40P01"),
	}
}

type connWork func(ctx context.Context, conn *sql.Conn) error

// locked is the usual helper for such a lock.
func (r *sessionRig) locked(ctx context.Context, work connWork) error {
	conn, err := r.joined.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	if _, err := conn.ExecContext(ctx, r.lock); err != nil {
		return err
	}
	defer func() { _, _ = conn.ExecContext(context.WithoutCancel(ctx), r.unlock) }()
	return work(ctx, conn)
}

// handleAll returns when the events "0", "1" and so on have taken effect. Each attempt has the given time.
func (r *sessionRig) handleAll(events int, timeout time.Duration, handler message.NoPublishHandlerFunc) {
	if r.mode == "middleware" {
		r.consume(handler, r.deduplication())
		for id := range events {
			require.Eventually(r, func() bool {
				ctx, cancel := context.WithTimeout(r.Context(), timeout)
				defer cancel()
				msg := event(fmt.Sprint(id))
				msg.SetContext(ctx)
				return r.deliver(msg) == nil
			}, patience, time.Millisecond)
		}
		return
	}
	options := []middleware.PluginOption{middleware.Retry(middleware.RetryPolicy{
		ImmediateBackoff: time.Millisecond, InitialBackoff: time.Millisecond,
	})}
	if r.mode == "Groups" {
		options = append(options, middleware.Groups(10))
	}
	broker := aheadtest.NewSingleShard()
	broker.Timeout = timeout
	for id := range events {
		broker.Send(event(fmt.Sprint(id)))
	}
	r.router.AddPlugin(deduplicate(r.store, byID, options...))
	r.router.AddConsumerHandler("stock", "orders", broker, handler)
	r.run(r.router)
	broker.AwaitAcks(r)
	r.await(0, "SELECT COUNT(*) FROM held_messages")
}

// failUnderLock lets the second of three events meet a fault once, under the lock.
func (r *sessionRig) failUnderLock(timeout time.Duration, fault connWork) {
	var hasFailed atomic.Bool
	r.handleAll(3, timeout, func(msg *message.Message) error {
		if msg.Metadata["event_id"] != "1" || hasFailed.Load() {
			return r.insertName(msg.Context(), msg.Metadata["event_id"])
		}
		return r.locked(msg.Context(), func(ctx context.Context, conn *sql.Conn) error {
			hasFailed.Store(true)
			return fault(ctx, conn)
		})
	})
	r.wantCommittedAndClear("taken", "0", "1", "2")
	r.await(0, r.countLocks) // The server takes a moment to end a session.
}

func TestJoinDBLeavesNoSessionLockInThePoolAfterAViolatedConstraint(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		r.failUnderLock(patience, func(ctx context.Context, conn *sql.Conn) error { return addName(ctx, conn, "taken") })
	})
}

func TestJoinDBLeavesNoSessionLockInThePoolAfterADeadlock(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		r.failUnderLock(patience, func(ctx context.Context, conn *sql.Conn) error {
			tx, err := conn.BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			_, err = tx.ExecContext(ctx, r.deadlock)
			return errors.Join(err, tx.Rollback())
		})
	})
}

func TestJoinDBLeavesNoSessionLockInThePoolAfterATimeout(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		r.failUnderLock(2*time.Second, func(ctx context.Context, _ *sql.Conn) error {
			<-ctx.Done()
			time.Sleep(headStart) // for the rollback
			return ctx.Err()
		})
	})
}

func TestJoinDBLeavesNoSessionLockInThePoolAfterAnAbandonedConnWithOpenRows(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		var hasFailed atomic.Bool
		r.handleAll(1, patience, func(msg *message.Message) error {
			if hasFailed.Swap(true) {
				return nil
			}
			ctx := context.WithoutCancel(msg.Context())
			conn := must(r.joined.Conn(ctx))(r)
			must(conn.ExecContext(ctx, r.lock))(r)
			assert.NoError(r, conn.QueryRowContext(ctx, "SELECT 1").Err()) // The rows stay open.
			return errNotYet
		})
		r.await(0, r.countLocks)
	})
}

func TestJoinDBKeepsTheConnectionOfAHandlerThatHasCleanedUp(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		succeed := func(context.Context, *sql.Conn) error { return nil }
		firstAttempts := []txBody{
			func(ctx context.Context) error { return r.locked(ctx, succeed) },
			func(ctx context.Context) error { // A step fails, and the handler goes on.
				return r.locked(ctx, func(ctx context.Context, _ *sql.Conn) error {
					tx := r.beginAndInsert(ctx, "undone")
					assert.Error(r, addName(ctx, tx, "taken"))
					return tx.Rollback()
				})
			},
			func(ctx context.Context) error {
				return r.locked(ctx, func(context.Context, *sql.Conn) error { return errNotYet })
			},
			func(ctx context.Context) error { return r.insertName(ctx, "taken") },
			func(ctx context.Context) error { return r.joined.QueryRowContext(ctx, "SELECT 1").Err() }, // The rows stay open.
			func(context.Context) error { return nil },                                                 // Meanwhile, the server would end the sessions.
		}
		var mu sync.Mutex
		sessions, calls := map[string]bool{}, map[string]int{}
		r.handleAll(len(firstAttempts), patience, func(msg *message.Message) error {
			mu.Lock()
			defer mu.Unlock()
			ctx, id, session := msg.Context(), msg.Metadata["event_id"], ""
			if err := r.joined.QueryRowContext(ctx, r.ownSession).Scan(&session); err != nil {
				return err
			}
			sessions[session] = true
			if calls[id]++; calls[id] > 1 {
				return nil
			}
			return firstAttempts[must(strconv.Atoi(id))(r)](ctx)
		})
		mu.Lock()
		defer mu.Unlock()
		r.want(len(sessions), r.findSessions+"("+strings.Join(slices.Collect(maps.Keys(sessions)), ", ")+")")
		r.want(0, r.countLocks)
	})
}

// lockAndDiscard takes the lock, and then discards its connection, as a helper does that has failed to unlock.
func (r *sessionRig) lockAndDiscard(ctx context.Context) error {
	conn, err := r.joined.Conn(ctx)
	if err != nil {
		return err
	}
	_, err = conn.ExecContext(ctx, r.lock)
	_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	return err
}

func TestJoinDBClosesASessionThatItsUserDiscards(t *testing.T) {
	onJoined(t, testdb.Remote, func(base *joinRig) {
		r := newSessionRig(base, "")
		noError(r, r.lockAndDiscard(r.Context()))
		r.await(0, r.countLocks)
	})
}

func TestJoinDBClosesASessionThatAHandlerDiscardsAfterItsCommit(t *testing.T) {
	onSessions(t, func(r *sessionRig) {
		r.handleAll(3, patience, func(msg *message.Message) error {
			id := msg.Metadata["event_id"]
			if id == "1" {
				if err := r.lockAndDiscard(msg.Context()); err != nil {
					return err
				}
			}
			return r.insertName(msg.Context(), id)
		})
		r.wantCommittedAndClear("taken", "0", "1", "2")
		r.await(0, r.countLocks)
	})
}

func TestJoinDBKeepsASessionAfterAnotherErrorOfRaw(t *testing.T) {
	onJoined(t, testdb.Remote, func(base *joinRig) {
		r := newSessionRig(base, "")
		r.db.SetMaxOpenConns(1)
		conn := must(r.joined.Conn(r.Context()))(r)
		var session int
		noError(r, conn.QueryRowContext(r.Context(), r.ownSession).Scan(&session))
		wantErrorIs(r, conn.Raw(func(any) error { return errors.ErrUnsupported }), errors.ErrUnsupported)
		noError(r, conn.Close())
		r.want(session, r.ownSession)
	})
}
