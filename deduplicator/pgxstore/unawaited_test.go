package pgxstore_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"math"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// inEveryMode has pools of one connection, so that a statement's second run finds it in pgx's cache.
func inEveryMode(entry string) []setup {
	return []setup{
		{entry: entry, size: 1, mode: pgx.QueryExecModeCacheStatement},
		{entry: entry, size: 1, mode: pgx.QueryExecModeCacheDescribe},
		{entry: entry, size: 1, mode: pgx.QueryExecModeDescribeExec},
		{entry: entry, size: 1, mode: pgx.QueryExecModeExec},
		{entry: entry, size: 1, mode: pgx.QueryExecModeSimpleProtocol},
		{entry: entry, size: 1, mode: pgx.QueryExecModeExec, pgBouncer: true},
	}
}

// process runs work as the handler of a new message, and wants it to commit.
func (s *shop) process(work func(ctx context.Context) error) {
	s.Helper()
	claim := core.Claim{Handler: "steps", Key: rand.Text()}
	must(core.StoreOf(s.store).Process(s.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
		return work(ctx)
	}))(s)
}

// roundTrips returns the least that work takes in several messages, because the first ones prepare its statements.
func (s *shop) roundTrips(work func(ctx context.Context) error) int64 {
	s.Helper()
	least := int64(math.MaxInt64)
	for range 5 {
		before := s.network.roundTrips.Load()
		s.process(work)
		least = min(least, s.network.roundTrips.Load()-before)
	}
	return least
}

const (
	addNote    = "INSERT INTO notes VALUES ($1, 'step')"
	returnNote = addNote + " RETURNING what"
)

func takesNoRoundTrip(s *shop) {
	writeAndRead := func(ctx context.Context, within func(func(session) error) error) error {
		return errors.Join(
			within(func(on session) error { return on.exec(ctx, addNote, 0) }),
			within(func(on session) error { return on.scan(ctx, new(string), returnNote, 0) }),
			within(func(session) error { return nil }),
		)
	}
	withoutSteps := s.roundTrips(func(ctx context.Context) error {
		return writeAndRead(ctx, func(work func(session) error) error { return work(s.db) })
	})
	withSteps := s.roundTrips(func(ctx context.Context) error {
		return writeAndRead(ctx, func(work func(session) error) error {
			return s.inStep(ctx, func(tx step) error { return work(tx) })
		})
	})
	require.GreaterOrEqual(s, withoutSteps, int64(4), "the claim, two statements and the commit")
	require.Equal(s, withoutSteps, withSteps)
}

// asOnThePool is a case that runs work in a step, which it then commits or rolls back. The error and the surviving notes
// must be those of a transaction on the pool, and the handler's earlier write must commit.
func asOnThePool(wantsError bool, work func(ctx context.Context, tx step) error) func(*shop) {
	return func(s *shop) {
		for _, end := range []error{nil, errStep} {
			run := func(ctx context.Context) (result string) {
				err := s.inStep(ctx, func(tx step) error {
					err := work(ctx, tx)
					assert.Equal(s, wantsError, err != nil, "the error is %v", err)
					return errors.Join(err, end)
				})
				var kept int
				noError(s, s.db.scan(ctx, &kept, "WITH gone AS (DELETE FROM notes WHERE what = 'step' RETURNING 1) "+
					"SELECT count(*) FROM gone"))
				return fmt.Sprintf("%d notes, and the error %v", kept, err)
			}
			var inHandler string
			s.process(func(ctx context.Context) error {
				err := note(ctx, s.db, 0, "earlier")
				inHandler = run(ctx)
				return err
			})
			assert.Equal(s, run(s.Context()), inHandler)
		}
		testdb.Want(s, s.other, 2, "SELECT count(*) FROM notes")
	}
}

func sends(query string, args ...any) func(context.Context, step) error {
	return func(ctx context.Context, tx step) error { return tx.exec(ctx, query, args...) }
}

// reads fails unless the query's result is want.
func reads(want, query string, args ...any) func(context.Context, step) error {
	return func(ctx context.Context, tx step) error {
		var got string
		if err := tx.scan(ctx, &got, query, args...); err != nil || got == want {
			return err
		}
		return fmt.Errorf("the result is %.50q", got)
	}
}

// firstStatements are the ways in which a step of either entry can start.
func firstStatements() cases {
	const succeeds, fails = false, true
	long := strings.Repeat("x", 1<<17)
	return cases{
		"a step takes no round trip": takesNoRoundTrip,

		"no statement":               asOnThePool(succeeds, func(context.Context, step) error { return nil }),
		"an empty statement":         asOnThePool(succeeds, sends("-- nothing")),
		"a write":                    asOnThePool(succeeds, sends(addNote, 0)),
		"a write with a result":      asOnThePool(succeeds, reads("step", returnNote, 0)),
		"a long argument and result": asOnThePool(succeeds, reads(long, "SELECT $1::text", long)),
		"an empty value":             asOnThePool(succeeds, reads("", "SELECT ''")),
		"a notice":                   asOnThePool(succeeds, sends("DO 'BEGIN RAISE NOTICE ''planned''; END'")),
		"several statements":         asOnThePool(succeeds, sends("SELECT 1; INSERT INTO notes VALUES (0, 'step')")),

		"no row":                     asOnThePool(fails, reads("", "SELECT '' WHERE false")),
		"a failure after a write":    asOnThePool(fails, sends("INSERT INTO notes VALUES (0, 'step'); SELECT 1 / 0")),
		"a violated constraint":      asOnThePool(fails, sends("INSERT INTO stock VALUES ($1, 0)", 0)),
		"a syntax error":             asOnThePool(fails, sends("INSERT notes VALUES ($1)", 0)),
		"a syntax error in a text":   asOnThePool(fails, sends("SELECT 1; INSERT notes")),
		"a query of a missing table": asOnThePool(fails, reads("", "SELECT what FROM missing WHERE id = $1", 0)),
		"an argument without a type": asOnThePool(fails, sends(addNote, struct{}{})),
		"a cancelled context": asOnThePool(fails, func(ctx context.Context, tx step) error {
			if err := tx.exec(cancelled(ctx), addNote, 0); !errors.Is(err, context.Canceled) {
				return err
			}
			return context.Canceled // A pgxpool wraps it in a text of its own.
		}),
	}
}

func TestStepOfJoinDBStartsAsATransactionOfThePool(t *testing.T) {
	t.Parallel()
	prepares := func(query string) func(context.Context, step) error {
		return func(ctx context.Context, tx step) error {
			prepared, err := tx.(sqlStep).tx.PrepareContext(ctx, query)
			if err == nil {
				_, err = prepared.ExecContext(ctx, 0)
			}
			return err
		}
	}
	all := firstStatements()
	maps.Copy(all, cases{
		"a prepared statement":   asOnThePool(false, prepares(addNote)),
		"a mistake in a Prepare": asOnThePool(true, prepares("INSERT notes VALUES ($1)")),
		"a nested step": func(s *shop) {
			s.process(func(ctx context.Context) error {
				return s.inStep(ctx, func(outer step) error {
					ctx := outer.context(ctx)
					assert.ErrorIs(s, s.inStep(ctx, func(inner step) error {
						return errors.Join(note(ctx, inner, 0, "undone"), errStep)
					}), errStep)
					return note(ctx, outer, 0, "kept")
				})
			})
			assert.Equal(s, "kept", s.effects()[0])
		},
	})
	all.run(t, inEveryMode(joinDB))
}

func TestStepOfJoinPoolStartsAsATransactionOfThePool(t *testing.T) {
	t.Parallel()
	batch := func(queries ...string) func(context.Context, step) error {
		return func(ctx context.Context, tx step) error {
			return tx.(pgxStep).tx.SendBatch(ctx, batchOf(queries...)).Close()
		}
	}
	copies := func(table string) func(context.Context, step) error {
		return func(ctx context.Context, tx step) error {
			rows := pgx.CopyFromRows([][]any{{0, "step"}, {0, "step"}})
			_, err := tx.(pgxStep).tx.CopyFrom(ctx, pgx.Identifier{table}, []string{"id", "what"}, rows)
			return err
		}
	}
	all := firstStatements()
	maps.Copy(all, cases{
		"a batch":                   asOnThePool(false, batch("SELECT 1", "INSERT INTO notes VALUES (0, 'step')")),
		"a mistake in a batch":      asOnThePool(true, batch("INSERT INTO notes VALUES (0, 'step')", "INSERT notes")),
		"a COPY":                    asOnThePool(false, copies("notes")),
		"a COPY to a missing table": asOnThePool(true, copies("missing")),
		"a statement on the connection": asOnThePool(false, func(ctx context.Context, tx step) error {
			return tx.(pgxStep).tx.Conn().PgConn().Exec(ctx, "INSERT INTO notes VALUES (0, 'step')").Close()
		}),
		"a nested step": asOnThePool(false, func(ctx context.Context, tx step) error {
			_ = pgx.BeginFunc(ctx, tx.(pgxStep).tx, func(inner pgx.Tx) error {
				return errors.Join(pgxSession{inner}.exec(ctx, addNote, 0), errStep)
			})
			return tx.exec(ctx, addNote, 0)
		}),
	})
	all.run(t, inEveryMode(joinPool))
}

// The server describes such a statement, and pgx then refuses to send its arguments.
func TestHandlerGoesOnAfterAStepWithTooManyParameters(t *testing.T) {
	t.Parallel()
	names, args := make([]string, math.MaxUint16+1), make([]any, math.MaxUint16+1)
	for i := range names {
		names[i], args[i] = fmt.Sprint("$", i+1), ""
	}
	s := newBackend(t, setup{entry: joinDB, size: 1}).newShop(t)
	asOnThePool(true, sends("SELECT ARRAY["+strings.Join(names, ",")+"]::text[]", args...))(s)
}

func TestStepWhoseSavepointFails(t *testing.T) {
	t.Parallel()
	// The first attempt ignores every error of its step.
	isRepeated := func(fault func(*shop), work func(context.Context, step) error) func(*shop) {
		return func(s *shop) {
			s.events = 1
			s.runAndWant(outcome{effects: "second"}, func(ctx context.Context, id int) error {
				if !s.isFirst(id) {
					return s.inStep(ctx, func(tx step) error { return note(ctx, tx, id, "second") })
				}
				assert.NoError(s, note(ctx, s.db, id, "first"))
				fault(s)
				_ = s.inStep(ctx, func(tx step) error { return work(ctx, tx) })
				return nil
			})
		}
	}
	garble := func(s *shop) { s.network.garblesSavepoint.Store(true) }
	endSession := func(s *shop) {
		const writers = " FROM pg_locks WHERE relation = 'notes'::regclass"
		_, err := s.other.Exec("SELECT pg_terminate_backend(pid, 60000)" + writers)
		assert.NoError(s, err)
	}
	nothing := func(context.Context, step) error { return nil }
	cases{
		"a refusal before a write repeats the attempt":         isRepeated(garble, sends(addNote, 0)),
		"a refusal before the commit repeats the attempt":      isRepeated(garble, nothing),
		"a lost session before a write repeats the attempt":    isRepeated(endSession, sends(addNote, 0)),
		"a lost session before the commit repeats the attempt": isRepeated(endSession, nothing),
		"a failed transaction refuses the step at once": func(s *shop) {
			s.process(func(ctx context.Context) error {
				outer := must(pgxstore.Tx(ctx).Begin(ctx))(s)
				assert.Error(s, pgxSession{outer}.exec(ctx, "SELECT 1 / 0"))
				_, err := s.db.begin(ctx, sql.TxOptions{})
				assert.True(s, sqldb.Spoilt(err), "the error is %v", err)
				return outer.Rollback(ctx)
			})
		},
	}.run(t, []setup{{entry: joinDB, size: 4}, {entry: joinPool, size: 4}})
}

// queryLog has the start and the end of each query that is traced.
type queryLog struct {
	mu    sync.Mutex
	lines []string
}

func (l *queryLog) add(line string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, line)
}

func (l *queryLog) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	l.add(query.SQL)
	return ctx
}

func (l *queryLog) TraceQueryEnd(_ context.Context, _ *pgx.Conn, result pgx.TraceQueryEndData) {
	l.add(result.CommandTag.String())
}

func TestTracerSeesAStepsSavepointAndStatementAsTwoQueries(t *testing.T) {
	t.Parallel()
	log := new(queryLog)
	s := newBackend(t, setup{entry: joinDB, size: 1, tracer: log}).newShop(t)
	s.process(func(ctx context.Context) error {
		return s.inStep(ctx, func(tx step) error { return tx.exec(ctx, addNote, 0) })
	})
	log.mu.Lock()
	defer log.mu.Unlock()
	require.Contains(t, strings.Join(log.lines, "|"), "|SAVEPOINT joined_step_0|SAVEPOINT|"+addNote+"|INSERT 0 1|")
}

func TestSessionReturnsToThePoolWithItsOwnFrontend(t *testing.T) {
	t.Parallel()
	s := newBackend(t, setup{entry: joinPool, size: 1}).newShop(t)
	var trace strings.Builder
	noError(t, s.pool.AcquireFunc(t.Context(), func(conn *pgxpool.Conn) error {
		conn.Conn().PgConn().Frontend().Trace(&trace, pgproto3.TracerOptions{})
		return nil
	}))
	for _, end := range []error{nil, errStep} {
		claim := core.Claim{Handler: "steps", Key: rand.Text()}
		_, err := core.StoreOf(s.store).Process(t.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
			return errors.Join(s.inStep(ctx, func(tx step) error { return tx.exec(ctx, addNote, 0) }), end)
		})
		require.ErrorIs(t, err, end)
		must(s.pool.Exec(t.Context(), "SELECT '"+claim.Key+"'"))(t)
		require.Contains(t, trace.String(), claim.Key)
	}
}
