package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// contract is what middleware.JoinDB and pgxstore.JoinPool both promise.
func contract() cases {
	all := cases{}
	for _, part := range []cases{conflictCases, stepCases, outputCases, goroutineCases, mistakeCases, connectionCases} {
		maps.Copy(all, part)
	}
	return all
}

func TestBothHandlesKeepTheContract(t *testing.T) {
	t.Parallel()
	contract().runInTurn(t, bothHandles(), bothPools)
}

func TestJoinPoolKeepsTheContractBehindPgBouncer(t *testing.T) {
	t.Parallel()
	all := maps.Clone(connectionCases)
	setups := []setup{{entry: joinPool, size: 4, pgBouncer: true, mode: pgx.QueryExecModeCacheDescribe}}
	if need.Long() {
		all = contract()
		maps.Copy(all, pgxCases)
		setups = append(setups,
			setup{entry: joinPool, size: 20, pgBouncer: true, mode: pgx.QueryExecModeExec},
			setup{entry: joinPool, size: 20, pgBouncer: true, mode: pgx.QueryExecModeSimpleProtocol})
	}
	delete(all, sessionLockCase)    // Closing a connection to PgBouncer releases no lock.
	delete(all, namedStatementCase) // PgBouncer's next client would find the name in use.
	all.run(t, setups)
}

// ignoresConflict is a case whose handler answers the conflict of write with a refusal, which must not commit.
func ignoresConflict(write func(ctx context.Context, s *shop, id int) error) func(*shop) {
	return func(s *shop) {
		s.use(s.repeatableRead)
		s.runAndWant(outcome{effects: "ok", taken: 1}, func(ctx context.Context, id int) error {
			s.provokeConflict(id)
			return s.answer(ctx, id, write(ctx, s, id))
		})
		assert.GreaterOrEqual(s, s.calls.Load(), int64(2*s.events))
	}
}

// ignoresConflictInStep is ignoresConflict for a repository's own transaction.
func ignoresConflictInStep(write func(ctx context.Context, tx step, id int) error) func(*shop) {
	return ignoresConflict(func(ctx context.Context, s *shop, id int) error {
		return s.inStep(ctx, func(tx step) error { return write(ctx, tx, id) })
	})
}

var conflictCases = cases{
	"an ignored conflict of a statement repeats the attempt": ignoresConflictInStep(
		func(ctx context.Context, tx step, id int) error { return take(ctx, tx, id) }),

	"an ignored conflict of a row repeats the attempt": ignoresConflictInStep(
		func(ctx context.Context, tx step, id int) error {
			return tx.scan(ctx, new(int), takeOne+" RETURNING id", id%3)
		}),

	"an ignored conflict of rows repeats the attempt": ignoresConflictInStep(
		func(ctx context.Context, tx step, id int) error {
			return forEach(ctx, tx, new(int), func() error { return nil }, takeOne+" RETURNING id", id%3)
		}),

	"a conflict that only the commit reports repeats the attempt": ignoresConflictInStep(
		func(ctx context.Context, tx step, id int) error {
			_ = take(ctx, tx, id)
			return nil
		}),

	"a conflict ends a repository's own retry loop": ignoresConflict(func(ctx context.Context, s *shop, id int) error {
		for {
			if err := s.inStep(ctx, func(tx step) error { return take(ctx, tx, id) }); !sqldb.Transient(err) {
				return err
			}
		}
	}),

	"an ignored deadlock repeats the attempt": func(s *shop) {
		s.runAndWant(outcome{effects: "ok", taken: 1}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.inStep(ctx, func(tx step) error {
				if s.isFirst(id) {
					return tx.exec(ctx, raise("40P01"))
				}
				return take(ctx, tx, id)
			}))
		})
	},

	"the handler judges the error of NOWAIT": func(s *shop) {
		blocker := must(s.other.Begin())(s)
		defer func() { _ = blocker.Rollback() }()
		must(blocker.Exec("SELECT FROM stock FOR UPDATE"))(s)
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.inStep(ctx, func(tx step) error { return tx.exec(ctx, "SELECT FROM stock FOR UPDATE NOWAIT") }))
		})
	},

	"an ignored lock timeout splits a transaction group": func(s *shop) {
		assert.NoError(s, together(handlers, func(id int) error {
			claims := []core.Claim{{Handler: "group", Key: fmt.Sprint(id, "a")}, {Handler: "group", Key: fmt.Sprint(id, "b")}}
			err := core.StoreOf(s.store).ProcessGroup(s.Context(), claims, func(tx *core.Tx) (int, error) {
				call := core.NewCall(tx)
				ctx := call.Context(tx.Context(s.Context(), &claims[0]))
				locked := s.inStep(ctx, func(tx step) error { return tx.exec(ctx, raise("55P03")) })
				return len(claims), call.End(ctx, s.answer(ctx, id, locked))
			})
			assert.ErrorIs(s, err, deduplicator.ErrAlone)
			return nil
		}))
		s.wantOutcome(outcome{}, &deadLetters{})
	},
}

// forEach scans each row of a query into dest, and then calls do.
func forEach(ctx context.Context, on session, dest any, do func() error, query string, args ...any) error {
	rows, closeRows, err := on.query(ctx, query, args...)
	if err != nil {
		return err
	}
	defer closeRows()
	for rows.Next() {
		if err := errors.Join(rows.Scan(dest), do()); err != nil {
			return err
		}
	}
	return rows.Err()
}

var stepCases = cases{
	"writes commit only with the message": func(s *shop) {
		s.runAndWant(outcome{effects: "a b", taken: 1}, func(ctx context.Context, id int) error {
			err := errors.Join(note(ctx, s.db, id, "a"),
				s.inStep(ctx, func(tx step) error { return errors.Join(note(ctx, tx, id, "b"), take(ctx, tx, id)) }))
			if err == nil && s.isFirst(id) {
				return errStep
			}
			return err
		})
	},

	"the handler judges a violated constraint in a step": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.inStep(ctx, func(tx step) error {
				return errors.Join(note(ctx, tx, id, "undone"), tx.exec(ctx, "INSERT INTO stock VALUES (0, 0)"))
			}))
		})
	},

	"a failed statement outside a step fails the attempt": func(s *shop) {
		s.runAndWant(outcome{dead: "ignore the error of a statement"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.db.exec(ctx, "SELECT 1/0"))
		})
	},

	"a rollback after the commit undoes nothing": func(s *shop) {
		s.runAndWant(outcome{effects: "kept", taken: 1}, func(ctx context.Context, id int) error {
			assert.Error(s, s.inStep(ctx, func(tx step) error {
				assert.NoError(s, errors.Join(note(ctx, tx, id, "kept"), take(ctx, tx, id), tx.commit(ctx)))
				assert.Error(s, tx.rollback(ctx))
				return nil
			}), "the second commit")
			return nil
		})
	},

	"a statement after the rollback is refused": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.inStep(ctx, func(tx step) error {
				assert.NoError(s, tx.rollback(ctx))
				assert.Error(s, take(tx.context(ctx), s.db, id))
				return take(ctx, tx, id)
			}))
		})
	},

	"a step is undone although its context has ended": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			own, cancel := context.WithCancel(ctx)
			defer cancel()
			return s.answer(ctx, id, s.inStep(own, func(tx step) error {
				assert.NoError(s, take(own, tx, id))
				cancel()
				switch id % 3 {
				case 0:
					return errStep
				case 1:
					return take(own, tx, id)
				}
				return nil // The commit must fail.
			}))
		})
	},

	"a read-only step reads the attempt's writes": func(s *shop) {
		s.runAndWant(outcome{effects: "a ok"}, func(ctx context.Context, id int) error {
			assert.NoError(s, note(ctx, s.db, id, "a"))
			tx, err := s.db.begin(ctx, sql.TxOptions{ReadOnly: true, Isolation: sql.LevelReadCommitted})
			if err == nil {
				err = errors.Join(tx.scan(ctx, new(string), "SELECT what FROM notes WHERE id = $1", id), tx.commit(ctx))
			}
			return s.answer(ctx, id, err)
		})
	},

	"open rows block no statement": func(s *shop) {
		s.runAndWant(outcome{effects: "row row row"}, func(ctx context.Context, id int) error {
			leftOpen, _, err := s.db.query(ctx, "SELECT id FROM stock")
			if err != nil || !leftOpen.Next() {
				return errors.Join(err, errStep)
			}
			return forEach(ctx, s.db, new(int), func() error { return note(ctx, s.db, id, "row") }, "SELECT id FROM stock")
		})
	},

	"AfterCommit functions use the pool": func(s *shop) {
		s.runAndWant(outcome{effects: "after step"}, func(ctx context.Context, id int) error {
			middleware.AfterCommit(ctx, func() { assert.NoError(s, note(ctx, s.db, id, "after")) })
			tx, err := s.db.begin(ctx, sql.TxOptions{})
			if err != nil {
				return err
			}
			inner := tx.context(ctx)
			middleware.AfterCommit(inner, func() { assert.NoError(s, note(inner, s.db, id, "step")) })
			return middleware.Commit(inner)
		})
	},

	"a request's nested transaction commits only with the enclosing one": func(s *shop) {
		request := func(id int, end func(context.Context) error) error {
			return s.inStep(s.Context(), func(tx step) error {
				ctx := tx.context(s.Context())
				own, cancel := context.WithCancel(ctx)
				assert.Error(s, s.inStep(own, func(tx step) error {
					defer cancel()
					return note(own, tx, id, "cancelled")
				}))
				assert.Error(s, s.inStep(ctx, func(tx step) error {
					_, _ = note(ctx, tx, id, "failed"), tx.exec(ctx, "SELECT 1/0")
					return nil
				}))
				nested, err := s.db.begin(ctx, sql.TxOptions{})
				if err != nil {
					return err
				}
				inner := nested.context(ctx)
				s.afterCommit(inner, id)
				assert.NoError(s, errors.Join(note(inner, s.db, id, "nested"), middleware.Commit(inner)))
				assert.NoError(s, end(ctx))
				return errStep
			})
		}
		assert.ErrorIs(s, together(handlers, func(id int) error {
			return request(id, func(context.Context) error { return nil })
		}), errStep)
		s.wantOutcome(outcome{}, &deadLetters{})
		assert.ErrorIs(s, together(handlers, func(id int) error { return request(id, middleware.Commit) }), errStep)
		s.wantOutcome(outcome{effects: "nested hook"}, &deadLetters{})
	},

	"requests use the pool": func(s *shop) {
		ctx := s.Context()
		assert.NoError(s, together(handlers, func(id int) error {
			_ = s.inStep(ctx, func(tx step) error {
				assert.NoError(s, errors.Join(note(tx.context(ctx), s.db, id, "undone"), s.publish(tx.context(ctx), id)))
				return errStep
			})
			readOnly, err := s.db.begin(ctx, sql.TxOptions{ReadOnly: true, Isolation: sql.LevelSerializable})
			if err != nil {
				return err
			}
			assert.True(s, sqldb.ReadOnly(note(ctx, readOnly, id, "refused")))
			return errors.Join(readOnly.rollback(ctx), note(ctx, s.db, id, "ok"),
				s.inStep(ctx, func(tx step) error { return take(ctx, tx, id) }))
		}))
		s.wantOutcome(outcome{effects: "ok", taken: 1}, &deadLetters{})
	},
}

const (
	readStock     = "WITH one AS (SELECT taken AS last_update FROM stock LIMIT 1) SELECT * FROM one"
	warnDiscarded = "publishes inside a transaction that has only read"

	refusedDiscard = "its rollback would discard the message"
)

// inRead runs work in a repository that reads, and leaves its transaction to a deferred rollback.
func (s *shop) inRead(ctx context.Context, options sql.TxOptions, work func(tx step) error) error {
	tx, err := s.db.begin(ctx, options)
	if err != nil {
		return err
	}
	defer func() { _ = tx.rollback(ctx) }()
	return errors.Join(tx.scan(ctx, new(int), readStock), work(tx))
}

// publishesInARead is a case whose repository publishes in its own transaction, as one may before it decides to write.
func publishesInARead(publish func(ctx context.Context, s *shop, tx step, id int) error) func(*shop) {
	return func(s *shop) {
		s.runAndWant(outcome{warning: warnDiscarded}, func(ctx context.Context, id int) error {
			return s.inRead(ctx, sql.TxOptions{}, func(tx step) error {
				return errors.Join(publish(ctx, s, tx, id), publish(ctx, s, tx, id))
			})
		})
	}
}

var outputCases = cases{
	"a rollback drops the outputs and hooks of a step that has written": func(s *shop) {
		s.runAndWant(outcome{effects: "refused out"}, func(ctx context.Context, id int) error {
			err := s.inStep(ctx, func(tx step) error {
				inner := tx.context(ctx)
				s.afterCommit(inner, id)
				if id%2 == 0 {
					assert.NoError(s, take(ctx, tx, id))
				}
				assert.NoError(s, errors.Join(s.publish(ctx, id), s.publish(inner, id),
					s.outbox.Publish(ctx, tx.forOutbox(), "out", numbered(ctx, id))))
				if id%2 == 1 {
					assert.NoError(s, tx.exec(ctx, "WITH moved AS ("+takeOne+") SELECT 1", id%3))
				}
				return errStep
			})
			return errors.Join(s.answer(ctx, id, err), s.publish(ctx, id))
		})
	},

	"an output that a read discards makes its message wait": func(s *shop) {
		s.wantWait(refusedDiscard, "", func(ctx context.Context, id int) error {
			return s.inRead(ctx, sql.TxOptions{}, func(step) error { return s.publish(ctx, id) })
		})
	},

	"an output in a step that is declared read-only makes its message wait": func(s *shop) {
		s.wantWait(refusedDiscard, "", func(ctx context.Context, id int) error {
			return s.inRead(ctx, sql.TxOptions{ReadOnly: true}, func(tx step) error { return s.publish(tx.context(ctx), id) })
		})
	},

	"a rollback drops the hooks that a step has registered with the handler's context": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			own, cancel := context.WithCancel(ctx)
			defer cancel()
			return s.answer(ctx, id, s.inStep(own, func(tx step) error {
				assert.NoError(s, take(ctx, tx, id))
				if id%2 == 0 {
					s.afterCommit(ctx, id)
				} else {
					s.afterCommit(own, id)
					cancel()
				}
				return errStep
			}))
		})
	},

	"a failed RunInTx drops the hooks that it has registered with the handler's context": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, middleware.RunInTx(ctx, s.store.DB(), sql.LevelDefault, func(context.Context, *sql.Tx) error {
				s.afterCommit(ctx, id)
				return errStep
			}))
		})
	},

	"a rollback keeps the hooks that are not its step's": func(s *shop) {
		s.runAndWant(outcome{effects: "hook"}, func(ctx context.Context, id int) error {
			register := func(int) error { s.afterCommit(ctx, id); return nil }
			fail := func(last func(tx step) error) {
				_ = s.inStep(ctx, func(tx step) error { return errors.Join(take(ctx, tx, id), last(tx), errStep) })
			}
			switch id % 4 {
			case 0: // It belongs to an earlier step.
				assert.NoError(s, s.inStep(ctx, func(step) error { return register(id) }))
				fail(func(step) error { return nil })
			case 1: // It belongs to another goroutine.
				fail(func(step) error { return together(1, register) })
			case 2: // It responds to the step's failure.
				fail(func(tx step) error { return errors.Join(tx.exec(ctx, "SELECT 1/0"), register(id)) })
			default:
				return s.inRead(ctx, sql.TxOptions{}, func(step) error { return register(id) })
			}
			return nil
		})
	},

	"an output with the step's context that a read discards gets a warning": publishesInARead(
		func(ctx context.Context, s *shop, tx step, id int) error { return s.publish(tx.context(ctx), id) }),

	"an output in the step's transaction that a read discards gets a warning": publishesInARead(
		func(ctx context.Context, s *shop, tx step, id int) error {
			return s.outbox.Publish(ctx, tx.forOutbox(), "out", numbered(ctx, id))
		}),

	"outputs around a read, or in one that commits, get no warning": func(s *shop) {
		s.runAndWant(outcome{effects: "out out out"}, func(ctx context.Context, id int) error {
			assert.NoError(s, s.publish(ctx, id))
			_ = s.inStep(ctx, func(tx step) error { return errors.Join(tx.scan(ctx, new(int), readStock), errStep) })
			return errors.Join(s.publish(ctx, id),
				s.inStep(ctx, func(tx step) error { return errors.Join(tx.scan(ctx, new(int), readStock), s.publish(ctx, id)) }))
		})
	},

	"an output of a read that fails gets no warning": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			err := s.inStep(ctx, func(tx step) error {
				if err := s.publish(ctx, id); err != nil || s.isFirst(id) {
					return errStep
				}
				return tx.exec(ctx, "SELECT 1/0")
			})
			if errors.Is(err, errStep) { // The attempt fails as a whole.
				return err
			}
			return s.answer(ctx, id, err)
		})
	},
}

// asText is scanned like the usual types for decimals.
type asText string

func (t *asText) Scan(value any) error {
	*t = asText(fmt.Sprint(value))
	return nil
}

var goroutineCases = cases{
	"goroutines lose no update in their own transactions": func(s *shop) {
		s.runAndWant(outcome{taken: 4}, func(ctx context.Context, id int) error {
			return together(4, func(int) error {
				return s.inStep(ctx, func(tx step) error {
					var taken int
					if err := tx.scan(ctx, &taken, "SELECT taken FROM stock WHERE id = $1 FOR UPDATE", id%3); err != nil {
						return err
					}
					return tx.exec(ctx, "UPDATE stock SET taken = $2 WHERE id = $1", id%3, taken+1)
				})
			})
		})
	},

	"a write survives another goroutine's rollback": func(s *shop) {
		s.runAndWant(outcome{effects: "kept"}, func(ctx context.Context, id int) error {
			written := make(chan error, 1)
			_ = s.inStep(ctx, func(tx step) error {
				go func() { written <- note(ctx, s.db, id, "kept") }()
				return errors.Join(tx.exec(ctx, "SELECT pg_sleep(0.01)"), errStep)
			})
			return <-written
		})
	},

	"goroutines take turns within a step's context": func(s *shop) {
		s.runAndWant(outcome{effects: "kept kept", taken: 2}, func(ctx context.Context, id int) error {
			return s.inStep(ctx, func(tx step) error {
				inner := tx.context(ctx)
				return together(4, func(i int) error {
					if i%2 == 0 {
						return errors.Join(note(inner, s.db, id, "kept"), s.inStep(inner, func(tx step) error { return take(inner, tx, id) }))
					}
					assert.ErrorIs(s, s.inStep(inner, func(tx step) error {
						assert.NoError(s, errors.Join(note(inner, tx, id, "undone"), tx.exec(inner, "SELECT pg_sleep(0.01)")))
						return errStep
					}), errStep)
					return nil
				})
			})
		})
	},

	"a rollback that undoes another goroutine's output fails the attempt": func(s *shop) {
		s.runAndWant(outcome{dead: s.entry + ": the rollback .* could have undone"}, func(ctx context.Context, id int) error {
			_ = s.inStep(ctx, func(step) error {
				return errors.Join(together(1, func(int) error { return s.publish(ctx, id) }), errStep)
			})
			return nil
		})
	},

	"goroutines scan at the same time": func(s *shop) { // It is for the race detector.
		s.runAndWant(outcome{}, func(ctx context.Context, _ int) error {
			return together(4, func(i int) error {
				return forEach(ctx, s.db, new(asText), func() error { return nil },
					"SELECT n::numeric FROM generate_series(1, $1::int) n", 20+i)
			})
		})
	},

	"a goroutine that outlives its handler writes only after a commit": func(s *shop) {
		var late sync.WaitGroup
		dead := s.deliver(func(ctx context.Context, id int) error {
			returned := make(chan struct{})
			defer close(returned)
			late.Go(func() {
				<-returned
				_ = note(context.WithoutCancel(ctx), s.db, id, "late")
			})
			if s.isFirst(id) {
				return errStep
			}
			return nil
		})
		late.Wait()
		s.wantOutcome(outcome{effects: "late"}, dead)
	},
}

// writesWithoutContext is a case whose handler passes the error of such a write through report.
func writesWithoutContext(report func(error) error) func(*shop) {
	return func(s *shop) {
		problem := "writes through " + s.entry + " without its message's context"
		s.wantWait(problem, problem, func(ctx context.Context, id int) error {
			assert.NoError(s, note(ctx, s.db, id, "half"))
			_ = note(context.Background(), s.db, id, "log line")
			return report(note(context.Background(), s.db, id, "stray"))
		})
	}
}

// opaqueError is a service's own type of error. It has no Unwrap, and its text omits the cause.
type opaqueError struct{ cause error }

func (opaqueError) Error() string { return "database error" }

// lockKey is the arguments of an advisory lock for an event. All tests on the server share the keys.
const lockKey = "(current_schema()::regnamespace::int, $1::int)"

// underLock runs work between the statements that take and release a session's lock.
func (s *shop) underLock(ctx context.Context, id int, work func() error) error {
	return errors.Join(s.db.exec(ctx, "SELECT pg_advisory_lock"+lockKey, id), work(),
		s.db.exec(ctx, "SELECT pg_advisory_unlock"+lockKey, id))
}

func (s *shop) awaitNoLock() {
	s.Helper()
	testdb.Await(s, s.other, 0,
		"SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND classid = current_schema()::regnamespace")
}

var mistakeCases = cases{
	"a write without the context makes its message wait": writesWithoutContext(func(err error) error { return err }),

	"a write without the context waits although its error is ignored": writesWithoutContext(
		func(error) error { return nil }),

	"a write without the context waits although only its text is kept": writesWithoutContext(
		func(err error) error { return errors.New("save: " + err.Error()) }),

	"a write without the context waits although its error is marked": writesWithoutContext(middleware.Permanent),

	"a write without the context waits although it panics": writesWithoutContext(func(err error) error { panic(err) }),

	"a transaction without the context makes its message wait": func(s *shop) {
		problem := s.entry + " without its message's context"
		s.wantWait(problem, problem, func(_ context.Context, id int) error {
			ctx := context.Background()
			return s.inStep(ctx, func(tx step) error { return note(ctx, tx, id, "stray") })
		})
	},

	"a bad message whose failure is logged without the context is poisoned": func(s *shop) {
		want := outcome{dead: errStep.Error(), warning: "without its message's context"}
		s.runAndWant(want, func(_ context.Context, id int) error {
			_ = note(context.Background(), s.db, id, "log line")
			return errStep
		})
	},

	"a write under a lock that is released before the commit makes its message wait": func(s *shop) {
		s.wantWait("writes under a session's lock.*pg_advisory_xact_lock", "", func(ctx context.Context, id int) error {
			return s.underLock(ctx, id, func() error {
				return s.inStep(ctx, func(tx step) error { return note(ctx, tx, id, "locked") })
			})
		})
		s.awaitNoLock()
	},

	"a write under a lock of the transaction commits": func(s *shop) {
		s.runAndWant(outcome{taken: 1}, func(ctx context.Context, id int) error {
			return errors.Join(s.db.exec(ctx, "SELECT pg_advisory_xact_lock"+lockKey, id), take(ctx, s.db, id))
		})
	},

	"a session's lock around no write gets only a warning": func(s *shop) {
		s.runAndWant(outcome{effects: "a b", warning: "releases a session's lock"}, func(ctx context.Context, id int) error {
			return errors.Join(note(ctx, s.db, id, "a"),
				s.underLock(ctx, id, func() error { return s.db.scan(ctx, new(int), readStock) }), note(ctx, s.db, id, "b"))
		})
	},

	"a lock timeout that an error type hides does not count": func(s *shop) {
		s.attempts = 1
		s.runAndWant(outcome{effects: "ok"}, func(ctx context.Context, id int) error {
			if !s.isFirst(id) {
				return s.answer(ctx, id, nil)
			}
			return opaqueError{s.inStep(ctx, func(tx step) error { return tx.exec(ctx, raise("55P03")) })}
		})
	},

	"another failure after a tolerated lock timeout counts": func(s *shop) {
		s.attempts = 1
		s.runAndWant(outcome{dead: "database error$"}, func(ctx context.Context, _ int) error {
			_ = s.inStep(ctx, func(tx step) error { return tx.exec(ctx, raise("55P03")) })
			return opaqueError{s.db.exec(ctx, "SELECT 1/0")}
		})
	},

	"a permanent error after a lock timeout counts": func(s *shop) {
		s.runAndWant(outcome{dead: errStep.Error()}, func(ctx context.Context, _ int) error {
			_ = s.inStep(ctx, func(tx step) error { return tx.exec(ctx, raise("55P03")) })
			return middleware.Permanent(errStep)
		})
	},

	"a read without the context gets no warning": func(s *shop) {
		s.runAndWant(outcome{}, func(context.Context, int) error {
			ctx := context.Background()
			tx, err := s.db.begin(ctx, sql.TxOptions{ReadOnly: true})
			if err != nil {
				return err
			}
			return errors.Join(tx.commit(ctx), s.db.scan(ctx, new(int), readStock))
		})
	},

	"COMMIT as a statement is refused": func(s *shop) {
		s.runAndWant(outcome{dead: s.entry + ": COMMIT would end"}, func(ctx context.Context, id int) error {
			return errors.Join(note(ctx, s.db, id, "half"), s.db.exec(ctx, "COMMIT"))
		})
	},

	"ROLLBACK as a statement fails the attempt": func(s *shop) {
		s.runAndWant(outcome{dead: s.entry + ": ROLLBACK would end"}, func(ctx context.Context, id int) error {
			return s.answer(ctx, id, s.db.exec(ctx, "ROLLBACK"))
		})
	},

	"the answer to an ErrIsolation does not commit": func(s *shop) {
		const problem = "the transaction does not have the required .*deduplicator.Isolation"
		answers := func(ctx context.Context, id int) error {
			_, err := s.db.begin(ctx, sql.TxOptions{Isolation: sql.LevelSerializable})
			assert.ErrorIs(s, err, middleware.ErrIsolation)
			return s.answer(ctx, id, err)
		}
		if s.entry == joinDB {
			s.wantWait(problem, "", answers)
		} else {
			s.runAndWant(outcome{dead: joinPool + ": " + problem}, answers)
		}
	},

	"the answer to an ErrIsolation of RunInTx makes its message wait": func(s *shop) {
		s.wantWait("deduplicator.Isolation", "", func(ctx context.Context, id int) error {
			nothing := func(context.Context, *sql.Tx) error { return nil }
			return s.answer(ctx, id, middleware.RunInTx(ctx, s.store.DB(), sql.LevelSerializable, nothing))
		})
	},

	"a returned ErrIsolation is permanent, and gets no warning": func(s *shop) {
		s.runAndWant(outcome{dead: "deduplicator.Isolation"}, func(ctx context.Context, _ int) error {
			_, err := s.db.begin(ctx, sql.TxOptions{Isolation: sql.LevelSerializable})
			return err
		})
		assert.EqualValues(s, s.events, s.calls.Load())
	},
}

const sessionLockCase = "a session whose lock was not released leaves the pool"

// refusesAfter is a case whose handler answers an error of fault with a refusal, and ignores the errors of that too.
func refusesAfter(fault func(ctx context.Context, s *shop, on session, id int) error) func(*shop) {
	return func(s *shop) {
		s.attempts = 5
		s.runAndWant(outcome{effects: "a ok out", taken: 1}, func(ctx context.Context, id int) error {
			_ = note(ctx, s.db, id, "a")
			reserve := func(on session) error { return errors.Join(fault(ctx, s, on, id), take(ctx, on, id)) }
			var err error
			if id%2 == 0 {
				err = reserve(s.db)
			} else {
				err = s.inStep(ctx, func(tx step) error { return reserve(tx) })
			}
			_, _ = s.answer(ctx, id, err), s.publish(ctx, id)
			return nil
		})
		assert.Greater(s, s.calls.Load(), int64(s.events), "the fault has failed no attempt")
	}
}

var connectionCases = cases{
	"a refusal after a lost connection does not commit": refusesAfter(func(ctx context.Context, s *shop, on session, id int) error {
		if !s.isFirst(id) {
			return nil
		}
		return on.exec(ctx, "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)")
	}),

	"a refusal after a statement's deadline does not commit": refusesAfter(func(ctx context.Context, s *shop, on session, id int) error {
		if !s.isFirst(id) {
			return nil
		}
		short, cancel := context.WithCancel(ctx)
		defer cancel()
		query := fmt.Sprintf("SELECT pg_sleep(60) AS %s_%d", s.database.Name, id)
		go func() { // It ends the context once the statement runs.
			defer cancel()
			for isRunning := false; !isRunning && short.Err() == nil; time.Sleep(5 * time.Millisecond) {
				_ = s.other.QueryRow("SELECT count(*) > 0 FROM pg_stat_activity WHERE query = $1", query).Scan(&isRunning)
			}
		}()
		return on.exec(short, query)
	}),

	"a refusal during an outage does not commit": func(s *shop) {
		var reached atomic.Int64
		refusesAfter(func(context.Context, *shop, session, int) error {
			if reached.Add(1) == handlers/2 {
				s.network.cut(2 * s.size)
			}
			return nil
		})(s)
		s.network.cut(0) // The next case gets no refusal.
		require.Eventually(s, func() bool { return s.db.exec(s.Context(), "SELECT 1") == nil }, time.Minute, time.Millisecond)
	},

	sessionLockCase: func(s *shop) {
		want := outcome{dead: "division by zero", warning: "releases a session's lock"}
		s.runAndWant(want, func(ctx context.Context, id int) error {
			return s.inStep(ctx, func(tx step) error {
				assert.NoError(s, tx.exec(ctx, "SELECT pg_advisory_lock"+lockKey, id))
				defer func() { assert.Error(s, tx.exec(ctx, "SELECT pg_advisory_unlock"+lockKey, id)) }()
				return middleware.Permanent(tx.exec(ctx, "SELECT 1/0"))
			})
		})
		s.awaitNoLock()
	},
}

// waitsForItself runs a case whose every attempt takes 5 s. The short form sends only as many events as run at once.
func waitsForItself(t *testing.T, setups []setup, reason string, handle func(ctx context.Context, s *shop, id int) error) {
	t.Helper()
	cases{"": func(s *shop) {
		if s.attempts = 1; !need.Long() {
			s.events = min(handlers, s.store.MaxTransactions())
		}
		want := outcome{dead: s.entry + ": " + reason}
		s.runAndWant(want, func(ctx context.Context, id int) error { return handle(ctx, s, id) })
	}}.run(t, setups)
}

// On the pool, a transaction that is left open has no effect, and a write past it survives its rollback.
func TestBothHandlesFailAnAttemptThatLeavesOrPassesItsOpenStep(t *testing.T) {
	t.Parallel()
	waitsForItself(t, bothHandles(), "a transaction .* has been idle for 5s", func(ctx context.Context, s *shop, id int) error {
		tx, err := s.db.begin(ctx, sql.TxOptions{})
		if err != nil {
			return err
		}
		assert.NoError(s, note(ctx, tx, id, "half"))
		if id%2 == 0 {
			_, _ = note(ctx, s.db, id, "audit"), tx.rollback(ctx)
		}
		return nil
	})
}

func TestLogNamesAConflictThatTheSchemaRaises(t *testing.T) {
	t.Parallel()
	cases{"": needingTrigger(func(s *shop) {
		hint := func() (text string) {
			for _, entry := range s.log.Errors() {
				if entry.Msg == "Message waits" {
					return fmt.Sprint(entry.Fields["hint"])
				}
			}
			return ""
		}
		s.events = 1
		s.runAndWant(outcome{effects: "ok"}, func(ctx context.Context, id int) error {
			if hint() != "" {
				return s.answer(ctx, id, nil)
			}
			return s.answer(ctx, id, s.inStep(ctx, func(tx step) error { return tx.exec(ctx, raise("40001")) }))
		})
		assert.Regexp(s, "the schema raises .* 40001 .* raise another code", hint())

		tx := must(s.other.BeginTx(s.Context(), &sql.TxOptions{Isolation: sql.LevelRepeatableRead}))(s)
		defer func() { _ = tx.Rollback() }()
		must(tx.Exec("SELECT FROM stock"))(s)
		s.provokeConflict(0)
		_, err := tx.Exec("INSERT INTO moves VALUES (0)")
		assert.True(s, sqldb.Transient(err) && !sqldb.RaisedConflict(err), "a true conflict in a trigger is blamed: %v", err)
	})}.run(t, []setup{bothPools[0], bothDBs[0]})
}
