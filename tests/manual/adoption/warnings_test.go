package adoption_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const (
	insertEffect = "INSERT INTO effects (entity, number) VALUES ('aside', 1)"
	countEffects = "SELECT count(*) FROM effects"

	maxWarnings = 20 // for each handler
)

// inEachSetUp runs test on PostgreSQL and MariaDB, under the middlewares and the plugin.
func inEachSetUp(t *testing.T, test func(t *testing.T, s *joinedService)) {
	t.Helper()
	for name, protect := range map[string]setUp{"middlewares": withMiddlewares, "plugin": withPlugin} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
				test(t, newJoinedService(t, database, protect))
			})
		})
	}
}

// runFourTimes calls handler in a failed attempt, in its retry, and for two more messages.
func (s *joinedService) runFourTimes(t *testing.T, handler func(ctx context.Context) error) {
	t.Helper()
	s.run(t, failingOnce(func(ctx context.Context, _ string) error {
		assert.NoError(t, handler(ctx))
		return nil
	}))
	s.deliverNumbered(t, "order", 1, 2, 3)
}

// runMistakenTwice makes a mistake in the first two calls of a handler, which also writes correctly in each call. It checks
// that each mistake is refused, and that only the third call takes effect.
func (s *joinedService) runMistakenTwice(t *testing.T, mistake func(ctx context.Context) error) {
	t.Helper()
	var calls atomic.Int64
	s.run(t, func(ctx context.Context, _ string) error {
		assert.NoError(t, errorOf(s.db.ExecContext(ctx, "INSERT INTO effects (entity, number) VALUES ('joined', 1)")))
		if calls.Add(1) <= 2 {
			assert.ErrorContains(t, mistake(ctx), noContextWarning)
		}
		return nil
	})
	s.deliverNumbered(t, "order", 1)
	assert.EqualValues(t, 3, calls.Load())
	assert.Len(t, s.Effects(t, "joined"), 1)
	assert.Empty(t, s.Effects(t, "aside"))
}

// places are the lines of a handler that must be reported, as "file.go:line".
type places map[string]bool

// mark notes its caller's line, and returns the error of the statement on that line.
func (p places) mark(err error) error {
	_, file, line, _ := runtime.Caller(1)
	p[fmt.Sprint(filepath.Base(file), ":", line)] = true
	return err
}

// requireOneWarningEach checks that there is a warning for each place, and no other.
func (p places) requireOneWarningEach(t *testing.T, s *joinedService, beginning string) {
	t.Helper()
	warnings := s.warnings(noContextWarning, unlockWarning)
	require.Len(t, warnings, len(p))
	for place := range p {
		assert.Regexp(t, beginning+`[^\n]*\b`+place+`\b`, strings.Join(warnings, "\n"))
	}
}

func TestWriteWithoutTheContextIsRefusedAndReportedOnceWithItsLine(t *testing.T) {
	t.Parallel()
	inEachSetUp(t, func(t *testing.T, s *joinedService) {
		prepared := testdb.Must(s.db.PrepareContext(t.Context(), insertEffect))(t)
		defer func() { _ = prepared.Close() }()
		forgotten, other := places{}, t.Context()
		s.runMistakenTwice(t, func(context.Context) error {
			return errors.Join(
				forgotten.mark(errorOf(s.db.ExecContext(other, insertEffect))),
				forgotten.mark(errorOf(s.db.ExecContext(other, "/* audit */\n\tupdate effects SET number = 2 WHERE id = -1"))),
				forgotten.mark(errorOf(s.db.ExecContext(other, s.Bind("DELETE FROM effects WHERE id = ?"), -1))),
				forgotten.mark(errorOf(prepared.ExecContext(other))),
				inOwnTx(other, s.db, func(tx *sql.Tx) error {
					return forgotten.mark(errorOf(tx.ExecContext(other, insertEffect)))
				}),
			)
		})
		forgotten.requireOneWarningEach(t, s, noContextWarning)
	})
}

func TestWriteThatReturnsRowsIsRefusedWithoutTheContext(t *testing.T) {
	t.Parallel()
	s, forgotten := newJoinedService(t, testdb.Create(t, testdb.PGX), withMiddlewares), places{}
	const returning = insertEffect + " RETURNING id"
	s.runMistakenTwice(t, func(context.Context) error {
		return errors.Join(
			forgotten.mark(s.db.QueryRowContext(t.Context(), returning).Scan(new(int))),
			forgotten.mark(s.db.QueryRowContext(t.Context(), "WITH added AS ("+returning+") TABLE added").Scan(new(int))),
		)
	})
	forgotten.requireOneWarningEach(t, s, noContextWarning)
}

func TestWriteWithoutTheContextDoesNotWaitForItsOwnHandlersRow(t *testing.T) {
	t.Parallel()
	s := newShop(t, testdb.Create(t, testdb.PGX))
	s.runMistakenTwice(t, func(ctx context.Context) error {
		assert.NoError(t, sellUnderRowLock(ctx, s))
		return errorOf(s.db.ExecContext(t.Context(), "UPDATE stock SET quantity = 0 WHERE quantity = 10"))
	})
	testdb.Want(t, s.DB, 10, readStock)
}

func TestWarningNamesItsHandlerAmongThoseThatRun(t *testing.T) {
	t.Parallel()
	s := newJoinedService(t, testdb.Create(t, testdb.PGX), withMiddlewares)
	s.DB.SetMaxOpenConns(2 * testdb.PoolSize) // All handlers run at once.
	isForgetful := map[string]bool{"a": true, "b": false, "c": true, "d": false}
	queues := map[string]queue{}
	var started, written, deliveries sync.WaitGroup
	started.Add(len(isForgetful))
	written.Add(len(isForgetful))
	for name := range isForgetful {
		queues[name] = make(queue)
		var hasRun atomic.Bool
		s.router.AddConsumerHandler(name, "orders", queues[name], func(msg *message.Message) error {
			if hasRun.Swap(true) {
				return nil
			}
			started.Done()
			started.Wait()
			ctx := msg.Context()
			if isForgetful[name] {
				ctx = t.Context()
			}
			assert.Equal(t, isForgetful[name], errorOf(s.db.ExecContext(ctx, insertEffect)) != nil)
			written.Done()
			written.Wait()
			return nil
		})
	}
	routers.Run(t, s.router)
	for name, q := range queues {
		deliveries.Go(func() { assert.NoError(t, q.Publish(anyTopic, app.Event(name, 1))) })
	}
	deliveries.Wait()

	var reported []string
	for _, entry := range s.log.Errors() {
		if entry.Msg == warningTitle && strings.HasPrefix(fmt.Sprint(entry.Err), noContextWarning) {
			reported = append(reported, fmt.Sprint(entry.Fields["handler"]))
		}
	}
	require.ElementsMatch(t, []string{"a", "c"}, reported)
}

// A handler that writes under such a lock is refused instead.
func TestReleaseOfASessionsLockIsReportedOnceWithItsLine(t *testing.T) {
	t.Parallel()
	inEachSetUp(t, func(t *testing.T, s *joinedService) {
		lock, unlock := s.sessionLock()
		unlockAll := "SELECT RELEASE_ALL_LOCKS()"
		if s.isPostgreSQL() {
			unlockAll = "SELECT pg_advisory_unlock_all()"
		}
		unlocks := places{}
		s.runFourTimes(t, func(ctx context.Context) error {
			conn, err := s.db.Conn(ctx)
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close() }()
			withoutCancel := context.WithoutCancel(ctx)
			return errors.Join(
				errorOf(conn.ExecContext(ctx, lock)),
				unlocks.mark(conn.QueryRowContext(withoutCancel, unlock).Scan(new(bool))),
				errorOf(conn.ExecContext(ctx, lock)),
				unlocks.mark(errorOf(conn.ExecContext(t.Context(), unlock))), // The Conn stays in the transaction.
				inOwnTx(ctx, s.db, func(tx *sql.Tx) error {
					return unlocks.mark(errorOf(tx.ExecContext(ctx, unlockAll)))
				}),
				errorOf(conn.ExecContext(ctx, insertEffect)),
			)
		})
		unlocks.requireOneWarningEach(t, s, unlockWarning)
		testdb.Want(t, s.DB, 3, countEffects)
	})
}

// strayWrite writes without the context. Each number gives the statement another text.
func (s *joinedService) strayWrite(t *testing.T, number int) error {
	return errorOf(s.db.ExecContext(t.Context(), fmt.Sprint("DELETE FROM effects WHERE number = ", number)))
}

func TestPlaceIsReportedOnceThoughEachStatementHasAnotherText(t *testing.T) {
	t.Parallel()
	inEachSetUp(t, func(t *testing.T, s *joinedService) {
		statements := 0
		s.runMistakenTwice(t, func(context.Context) (err error) {
			for range maxWarnings / 2 {
				statements++
				err = s.strayWrite(t, statements)
			}
			return err
		})
		assert.Len(t, s.warnings(noContextWarning), 1)
	})
}

// fromThreePlaces calls f from three lines.
func fromThreePlaces(f func()) {
	f()
	f()
	f()
}

func TestWarningsOfAHandlerAreBounded(t *testing.T) {
	t.Parallel()
	inEachSetUp(t, func(t *testing.T, s *joinedService) {
		s.runMistakenTwice(t, func(context.Context) (err error) {
			fromThreePlaces(func() { // There are 27 chains of callers.
				fromThreePlaces(func() {
					fromThreePlaces(func() { err = s.strayWrite(t, 1) })
				})
			})
			return err
		})
		require.Len(t, s.warnings(noContextWarning, unlockWarning), maxWarnings)
	})
}

func TestCorrectCodeGetsNoWarning(t *testing.T) {
	t.Parallel()
	inEachSetUp(t, func(t *testing.T, s *joinedService) {
		other := t.Context()
		// request writes in each way, under a lock of its session, and commits by itself.
		request := func(ctx context.Context, db *sql.DB) error {
			conn, err := db.Conn(ctx)
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close() }()
			lock, unlock := s.sessionLock()
			return errors.Join(
				errorOf(conn.ExecContext(ctx, lock)),
				errorOf(db.ExecContext(ctx, insertEffect)),
				inOwnTx(ctx, db, func(tx *sql.Tx) error { return errorOf(tx.ExecContext(ctx, insertEffect)) }),
				errorOf(conn.ExecContext(ctx, unlock)),
			)
		}
		cases := map[string]func(ctx context.Context) error{
			"a concurrent request": func(context.Context) (err error) {
				var server sync.WaitGroup
				server.Go(func() { err = request(other, s.db) })
				server.Wait()
				return err
			},
			"AfterCommit functions": func(ctx context.Context) error {
				middleware.AfterCommit(ctx, func() { assert.NoError(t, request(ctx, s.db)) })
				middleware.AfterCommit(ctx, func() { assert.NoError(t, request(other, s.db)) })
				return nil
			},
			"writes through the pool": func(ctx context.Context) error { return request(ctx, s.DB) },
			"reads without the context": func(context.Context) error {
				const withQuery = "WITH updates AS (SELECT id FROM effects WHERE entity = 'delete') SELECT count(*) FROM updates"
				return errors.Join(
					s.db.QueryRowContext(other, countEffects).Scan(new(int)),
					s.db.QueryRowContext(other, withQuery).Scan(new(int)),
					inOwnTx(other, s.db, func(tx *sql.Tx) error { return tx.QueryRowContext(other, countEffects).Scan(new(int)) }),
					s.db.PingContext(other),
				)
			},
			"a lock of the transaction": func(ctx context.Context) error {
				lock := "SELECT id FROM effects FOR UPDATE"
				if s.isPostgreSQL() {
					lock = transactionLock
				}
				return inOwnTx(ctx, s.db, func(tx *sql.Tx) error { return errorOf(tx.ExecContext(ctx, lock)) })
			},
		}
		var calls atomic.Int64
		s.run(t, func(ctx context.Context, name string) error {
			calls.Add(1)
			assert.NoError(t, errors.Join(errorOf(s.db.ExecContext(ctx, insertEffect)), cases[name](ctx)), name)
			return nil
		})
		for name := range cases {
			s.deliverNumbered(t, name, 1)
			require.Empty(t, s.warnings(noContextWarning, unlockWarning), name)
		}
		require.EqualValues(t, len(cases), calls.Load())
		const requests = 4
		testdb.Want(t, s.DB, len(cases)+2*requests, countEffects)
	})
}
