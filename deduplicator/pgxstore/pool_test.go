package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestJoinPoolKeepsTheHabitsOfPgx(t *testing.T) {
	t.Parallel()
	pgxCases.runInTurn(t, bothPools, bothPools)
}

// ignoresConflictOfPgx is ignoresConflict within [pgx.BeginTxFunc].
func ignoresConflictOfPgx(write func(ctx context.Context, tx pgx.Tx, product int) error) func(*shop) {
	return ignoresConflict(func(ctx context.Context, s *shop, id int) error {
		return pgx.BeginTxFunc(ctx, s.joined, pgx.TxOptions{IsoLevel: pgx.RepeatableRead},
			func(tx pgx.Tx) error { return write(ctx, tx, id%3) })
	})
}

// inStepOfJoinDB runs work in a transaction of JoinDB on the store's own *sql.DB.
func (s *shop) inStepOfJoinDB(ctx context.Context, work func(context.Context, *sql.Tx) error) error {
	return middleware.RunInTx(ctx, middleware.JoinDB(s.store.DB()), sql.LevelDefault, work)
}

func (s *shop) copyNotes(ctx context.Context, source pgx.CopyFromSource) error {
	_, err := s.joined.CopyFrom(ctx, pgx.Identifier{"notes"}, []string{"id", "what"}, source)
	return err
}

func batchOf(queries ...string) *pgx.Batch {
	batch := &pgx.Batch{}
	for _, query := range queries {
		batch.Queue(query)
	}
	return batch
}

// pgxCases are those that database/sql has no counterpart to.
var pgxCases = cases{
	"an ignored conflict of a batch repeats the attempt": ignoresConflictOfPgx(func(ctx context.Context, tx pgx.Tx, product int) error {
		batch := batchOf("SELECT 1")
		batch.Queue(takeOne, product)
		batch.Queue("SELECT 2")
		return tx.SendBatch(ctx, batch).Close()
	}),

	"an ignored conflict of CopyFrom repeats the attempt": needingTrigger(ignoresConflictOfPgx(
		func(ctx context.Context, tx pgx.Tx, product int) error {
			_, err := tx.CopyFrom(ctx, pgx.Identifier{"moves"}, []string{"product"}, pgx.CopyFromRows([][]any{{product}}))
			return err
		})),

	"an ignored conflict of a nested transaction repeats the attempt": ignoresConflictOfPgx(
		func(ctx context.Context, tx pgx.Tx, product int) error {
			return pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return take(ctx, pgxSession{tx}, product) })
		}),

	"an ignored conflict in a step of JoinDB repeats the attempt": ignoresConflict(func(ctx context.Context, s *shop, id int) error {
		return s.inStepOfJoinDB(ctx, func(ctx context.Context, _ *sql.Tx) error { return take(ctx, s.db, id) })
	}),

	"a call after a conflict of JoinDB is not taken for another pool's": ignoresConflict(func(ctx context.Context, s *shop, id int) error {
		return s.inStepOfJoinDB(ctx, func(ctx context.Context, tx *sql.Tx) error {
			_ = take(ctx, sqlSession{tx}, id)
			err := s.db.exec(ctx, "SELECT 1")
			assert.False(s, core.HasRetryMark(err), "the error is permanent: %v", err)
			return err
		})
	}),

	"transactions nest": func(s *shop) {
		s.runAndWant(outcome{effects: "a c e hook"}, func(ctx context.Context, id int) error {
			return pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
				_ = pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error {
					return errors.Join(note(ctx, pgxSession{tx}, id, "b"), pgxSession{tx}.exec(ctx, "SELECT 1/0"))
				})
				inner := pgxstore.WithTx(ctx, tx)
				s.afterCommit(inner, id)
				_ = s.inStep(inner, func(tx step) error { return errors.Join(note(tx.context(inner), s.db, id, "d"), errStep) })
				return errors.Join(note(ctx, pgxSession{tx}, id, "a"), note(inner, s.db, id, "c"),
					s.inStep(inner, func(tx step) error { return note(inner, tx, id, "e") }))
			})
		})
	},

	"a nested transaction refuses statements after its end": func(s *shop) {
		s.runAndWant(outcome{}, func(ctx context.Context, id int) error {
			return pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
				for _, end := range []func(pgx.Tx, context.Context) error{pgx.Tx.Commit, pgx.Tx.Rollback} {
					nested, err := tx.Begin(ctx)
					if err != nil {
						return err
					}
					assert.NoError(s, end(nested, ctx))
					assert.ErrorIs(s, take(ctx, pgxSession{nested}, id), pgx.ErrTxClosed)
					assert.ErrorIs(s, nested.Rollback(ctx), pgx.ErrTxClosed)
				}
				return nil
			})
		})
	},

	"a nested rollback from another goroutine waits for the statement": func(s *shop) {
		s.runAndWant(outcome{}, func(ctx context.Context, id int) error {
			return pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
				nested, err := tx.Begin(ctx)
				if err != nil {
					return err
				}
				undone := make(chan error, 1)
				_, err = nested.CopyFrom(ctx, pgx.Identifier{"moves"}, []string{"product"}, pgx.CopyFromSlice(1, func(int) ([]any, error) {
					assert.ErrorContains(s, pgxSession{tx}.exec(ctx, "SELECT 1"), "is busy")
					go func() { undone <- nested.Rollback(ctx) }()
					return []any{id % 3}, nil
				}))
				return errors.Join(err, <-undone)
			})
		})
	},

	"a commit after a failed statement reports the rollback": func(s *shop) {
		s.runAndWant(outcome{effects: "refused"}, func(ctx context.Context, id int) error {
			err := s.inStep(ctx, func(tx step) error {
				_, _ = take(ctx, tx, id), tx.exec(ctx, "SELECT 1/0")
				return nil
			})
			assert.ErrorIs(s, err, pgx.ErrTxCommitRollback)
			return s.answer(ctx, id, err)
		})
	},

	"the context of Begin covers only Begin": func(s *shop) {
		s.runAndWant(outcome{effects: "ok", taken: 1}, func(ctx context.Context, id int) error {
			_, err := s.joined.Begin(cancelled(ctx))
			assert.ErrorIs(s, err, context.Canceled)
			short, cancel := context.WithCancel(ctx)
			tx, err := s.db.begin(short, sql.TxOptions{})
			if cancel(); err != nil {
				return err
			}
			return s.answer(ctx, id, errors.Join(take(ctx, tx, id), tx.commit(ctx)))
		})
	},

	"rows are the source of a CopyFrom": func(s *shop) {
		s.runAndWant(outcome{effects: "0 1 2"}, func(ctx context.Context, id int) error {
			rows, _ := s.joined.Query(ctx, "SELECT $1::int, id::text FROM stock", id)
			return s.copyNotes(ctx, rows)
		})
	},

	"COMMIT in a batch is refused": func(s *shop) {
		s.runAndWant(outcome{dead: joinPool + ": COMMIT would end"}, func(ctx context.Context, id int) error {
			return errors.Join(note(ctx, s.db, id, "half"), s.joined.SendBatch(ctx, batchOf("SELECT 1", "COMMIT")).Close())
		})
	},

	"a batch with its own transaction fails the attempt": func(s *shop) {
		s.runAndWant(outcome{dead: joinPool + ": BEGIN would end"}, func(ctx context.Context, id int) error {
			batch := &pgx.Batch{}
			batch.BeginTx(pgx.TxOptions{})
			batch.Queue(takeOne, id%3)
			batch.Queue("COMMIT")
			return s.answer(ctx, id, s.joined.SendBatch(ctx, batch).Close())
		})
	},

	"a deferred rollback of a batch's own transaction does not hide the refusal": func(s *shop) {
		s.runAndWant(outcome{dead: joinPool + ": BEGIN would end"}, func(ctx context.Context, id int) error {
			batch := &pgx.Batch{}
			batch.BeginTx(pgx.TxOptions{})
			batch.Queue(takeOne, id%3)
			results := s.joined.SendBatch(ctx, batch)
			defer func() { assert.ErrorIs(s, results.Tx().Rollback(ctx), pgx.ErrTxClosed) }()
			return results.Close()
		})
	},

	namedStatementCase: func(s *shop) {
		s.runAndWant(outcome{taken: 1}, func(ctx context.Context, id int) error {
			name := []string{"commit_reservation", "end2end", "start-job", "rollback.order"}[id%4]
			return pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
				_, err := tx.Prepare(ctx, name, takeOne)
				return errors.Join(err, pgxSession{tx}.exec(ctx, name, id%3))
			})
		})
	},

	"goroutines each call WithTx with one step": func(s *shop) { // It is for the race detector.
		s.runAndWant(outcome{effects: "a a a hook"}, func(ctx context.Context, id int) error {
			return pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
				return together(3, func(int) error {
					inner := pgxstore.WithTx(ctx, tx)
					s.afterCommit(inner, id)
					return note(inner, s.db, id, "a")
				})
			})
		})
	},

	"a goroutine scans while another publishes": func(s *shop) { // It is for the race detector.
		s.pool.Reset() // The type map of a new connection has cached nothing.
		s.runAndWant(outcome{effects: "out"}, func(ctx context.Context, id int) error {
			row := s.joined.QueryRow(ctx, "SELECT 1.5")
			return together(2, func(i int) error {
				if i == 0 {
					return row.Scan(new(asText))
				}
				return s.publish(ctx, id)
			})
		})
	},

	"a step's rollback ends the wait for its nested transaction": func(s *shop) {
		s.runAndWant(outcome{}, func(ctx context.Context, id int) error {
			written := make(chan error, 1)
			_ = s.inStep(ctx, func(tx step) error {
				inner := tx.context(ctx)
				_, err := s.joined.Begin(inner) // It is left open.
				assert.NoError(s, err)
				go func() { written <- note(inner, s.db, id, "late") }()
				return errStep
			})
			assert.Error(s, <-written)
			return nil
		})
	},

	"a CopyFrom or a batch without the context makes its message wait": func(s *shop) {
		const problem = "writes through " + joinPool
		s.wantWait(problem, problem, func(_ context.Context, id int) error {
			if id%2 == 0 {
				return s.copyNotes(context.Background(), pgx.CopyFromRows([][]any{{id, "stray"}}))
			}
			batch := batchOf("SELECT 1", fmt.Sprintf("INSERT INTO notes VALUES (%d, 'stray')", id))
			return s.joined.SendBatch(context.Background(), batch).Close()
		})
		assert.Len(s, s.warnings(), handlers)
	},

	"a savepoint of Tx refuses statements after its end": func(s *shop) {
		s.runAndWant(outcome{effects: "ok"}, func(ctx context.Context, id int) error {
			tx := pgxstore.Tx(ctx)
			for _, end := range []func(pgx.Tx, context.Context) error{pgx.Tx.Commit, pgx.Tx.Rollback} {
				point, err := tx.Begin(ctx)
				if err != nil {
					return err
				}
				assert.NoError(s, end(point, ctx))
				assert.ErrorIs(s, take(ctx, pgxSession{point}, id), pgx.ErrTxClosed)
			}
			return note(ctx, pgxSession{tx}, id, "ok")
		})
	},

	"options that a savepoint cannot have fail the attempt": func(s *shop) {
		want := outcome{dead: joinPool + `: (BeginQuery and CommitQuery cannot|level is "snapshot")`}
		s.runAndWant(want, func(ctx context.Context, id int) error {
			options := []pgx.TxOptions{{BeginQuery: "BEGIN ISOLATION LEVEL SERIALIZABLE"}, {CommitQuery: "END"}, {IsoLevel: "snapshot"}}
			_, err := s.joined.BeginTx(ctx, options[id%3])
			return s.answer(ctx, id, err)
		})
	},

	"Ping takes no second connection": func(s *shop) {
		s.runAndWant(outcome{}, func(ctx context.Context, _ int) error { return s.joined.Ping(ctx) })
		before := s.pool.Stat().AcquireCount()
		require.NoError(s, s.joined.Ping(s.Context()))
		assert.Greater(s, s.pool.Stat().AcquireCount(), before)
	},
}

func TestJoinPoolRefusesTheTransactionOfAnotherPool(t *testing.T) {
	t.Parallel()
	const reason = joinPool + ": the context's transaction belongs to another pool; join only the pool of pgxstore.Open"
	archive := newBackend(t, bothPools[0])
	ignoring := func(s *shop, write handler) {
		s.runAndWant(outcome{dead: reason}, func(ctx context.Context, id int) error {
			_ = write(ctx, id)
			return nil
		})
	}
	toArchive := func(ctx context.Context, id int) error { return note(ctx, archive.db, id, "archived") }
	cases{
		"in a handler": func(s *shop) { ignoring(s, toArchive) },
		"in a step": func(s *shop) {
			ignoring(s, func(ctx context.Context, id int) error {
				return s.inStep(ctx, func(tx step) error { return toArchive(tx.context(ctx), id) })
			})
		},
		"in a request": func(s *shop) {
			err := s.inStep(s.Context(), func(tx step) error { return toArchive(tx.context(s.Context()), 0) })
			assert.ErrorContains(s, err, reason)
		},
		"on a store of database/sql": func(s *shop) {
			s.use(must(deduplicator.Open(s.Context(), s.database.Open(s)))(s))
			ignoring(s, toArchive)
		},
		"on a store of OpenDB": func(s *shop) {
			s.use(must(deduplicator.Open(s.Context(), openDB(s.T, s.database)))(s))
			ignoring(s, toArchive)
		},
	}.run(t, bothPools)
	testdb.Want(t, archive.other, 0, "SELECT count(*) FROM notes")
}

func TestJoinPoolTellsTenantsPoolsFromOneStringApart(t *testing.T) {
	t.Parallel()
	ctx, b := t.Context(), newBackend(t, bothPools[0])
	joinFrom := func(change func(*pgx.ConnConfig)) error {
		config := b.pool.Config()
		change(config.ConnConfig)
		other := pgxstore.JoinPool(must(pgxpool.NewWithConfig(ctx, config))(t))
		defer other.Close()
		return pgx.BeginFunc(ctx, b.pool, func(tx pgx.Tx) error { return other.Ping(pgxstore.WithTx(ctx, tx)) })
	}
	assert.ErrorContains(t, joinFrom(func(c *pgx.ConnConfig) { c.Database = "acme" }), "another pool")
	assert.ErrorContains(t, joinFrom(func(c *pgx.ConnConfig) { c.RuntimeParams["search_path"] = "acme" }), "another pool")
	assert.ErrorContains(t, joinFrom(func(c *pgx.ConnConfig) {
		c.RuntimeParams["SEARCH_PATH"], c.RuntimeParams["search_path"] = c.RuntimeParams["search_path"], "acme"
	}), "another pool")
	assert.NoError(t, joinFrom(func(c *pgx.ConnConfig) { c.RuntimeParams["options"] = "-c lock_timeout=5s" }))
	assert.NoError(t, joinFrom(func(c *pgx.ConnConfig) { c.RuntimeParams["application_name"] = "reports" }))

	config := b.pool.Config()
	config.BeforeConnect = func(_ context.Context, c *pgx.ConnConfig) error {
		c.RuntimeParams["search_path"] = "acme"
		return nil
	}
	own := pgxstore.JoinPool(must(pgxpool.NewWithConfig(ctx, config))(t))
	defer own.Close()
	assert.NoError(t, pgx.BeginFunc(ctx, own, func(tx pgx.Tx) error { return own.Ping(pgxstore.WithTx(ctx, tx)) }))
}

// The server says whether two pools have the same search_path.
func TestJoinPoolReadsTheSearchPathAsPostgreSQLDoes(t *testing.T) {
	t.Parallel()
	type params = map[string]string
	ctx, dsn := t.Context(), testdb.Create(t, testdb.PGX).DSN
	open := func(spelling params, tenant string) (pool *pgxpool.Pool, path string) {
		config := must(pgxpool.ParseConfig(dsn))(t)
		clear(config.ConnConfig.RuntimeParams)
		for name, value := range spelling {
			config.ConnConfig.RuntimeParams[name] = strings.ReplaceAll(value, "TENANT", tenant)
		}
		pool = must(pgxpool.NewWithConfig(ctx, config))(t)
		require.NoError(t, pool.QueryRow(ctx, "SHOW search_path").Scan(&path))
		return pool, path
	}
	for _, spelling := range []params{
		{"SEARCH_PATH": "TENANT"},
		{"options": "-csearch_path=TENANT"},
		{"options": "-ec search_path=TENANT"},
		{"options": "-c search_path=TENANT -c application_name=x--search_path=y"},
		{"options": `-c search_path=TENANT -c application_name=x\ --search_path=y`},
		{"options": `-c application_name=x\\ --search_path=TENANT`},
		{"options": "-e\v-c \t search_path=TENANT"},
		{"options": `\-c search\_path=TENANT`},
		{"options": "-c SEARCH_PATH=TENANT"},
		{"options": "--search-path=TENANT"},
		{"options": `-c search_path=public,\ TENANT`},
		{"options": "-c search_path=public -c search_path=TENANT"},
		{"options": "-c search_path=TENANT -c search_path=public"},
		{"options": "-c search_path=TENANT -c app.search_path=public"},
		{"options": "-c search_path=public -c application_name=TENANT"},
		{"options": "-c search_path=public", "search_path": "TENANT"},
		{"options": "-c search_path=TENANT", "search_path": "public"},
	} {
		acme, acmePath := open(spelling, "acme")
		bolt, boltPath := open(spelling, "bolt")
		err := pgx.BeginFunc(ctx, acme, func(tx pgx.Tx) error {
			assert.NoError(t, pgxstore.JoinPool(acme).Ping(pgxstore.WithTx(ctx, tx)), spelling)
			return pgxstore.JoinPool(bolt).Ping(pgxstore.WithTx(ctx, tx))
		})
		if acmePath == boltPath {
			assert.NoError(t, err, spelling)
		} else {
			assert.ErrorContains(t, err, "another pool", spelling)
		}
		acme.Close()
		bolt.Close()
	}
}

// readings are the ways to read a query's result. Each returns the errors of its calls, in order.
var readings = map[string]func(ctx context.Context, tx pgx.Tx, query string) []error{
	"rows": func(ctx context.Context, tx pgx.Tx, query string) []error {
		rows, errOfQuery := tx.Query(ctx, query)
		_, errOfRows := pgx.CollectOneRow(rows, pgx.RowTo[int])
		return []error{errOfQuery, errOfRows}
	},
	"a batch's results": func(ctx context.Context, tx pgx.Tx, query string) (errs []error) {
		results := tx.SendBatch(ctx, batchOf("SELECT 1", query, "SELECT 2"))
		for range 3 {
			_, err := results.Exec()
			errs = append(errs, err)
		}
		return append(errs, results.Close())
	},
	"a batch's callbacks": func(ctx context.Context, tx pgx.Tx, query string) (errs []error) {
		batch := batchOf("SELECT 1", query, "SELECT 2")
		for _, queued := range batch.QueuedQueries {
			queued.QueryRow(func(row pgx.Row) error {
				err := row.Scan(new(int))
				errs = append(errs, err)
				return err
			})
		}
		err := tx.SendBatch(ctx, batch).Close()
		return append(errs, err)
	},
}

func TestJoinPoolReportsErrorsWhereThePoolDoes(t *testing.T) {
	t.Parallel()
	all := cases{}
	for name, read := range readings {
		all[name] = func(s *shop) {
			queries := []string{"INSERT INTO stock VALUES (1, 0) RETURNING id", "SELECT FROM FROM", "SELECT 3"}
			errorsOf := func(ctx context.Context, query string) (errs string) {
				_ = pgx.BeginFunc(ctx, s.joined, func(tx pgx.Tx) error {
					errs = fmt.Sprint(read(ctx, tx, query))
					return errStep
				})
				return errs
			}
			onPool := map[string]string{}
			for _, query := range queries {
				onPool[query] = errorsOf(s.Context(), query)
			}
			require.Contains(s, onPool[queries[0]], "23505")
			s.runAndWant(outcome{effects: "ok"}, func(ctx context.Context, id int) error {
				query := queries[id%len(queries)]
				assert.Equal(s, onPool[query], errorsOf(ctx, query), query)
				return s.answer(ctx, id, nil)
			})
		}
	}
	all.run(t, bothPools[:1])
}

func TestJoinPoolFailsAnAttemptWhoseCopySourceQueries(t *testing.T) {
	t.Parallel()
	waitsForItself(t, bothPools, "the source of a CopyFrom .* must not use the database", func(ctx context.Context, s *shop, id int) error {
		return s.copyNotes(ctx, pgx.CopyFromSlice(1, func(int) ([]any, error) {
			what := "a default"
			_ = s.db.scan(ctx, &what, "SELECT 'looked up'")
			return []any{id, what}, nil
		}))
	})
}

func TestJoinPoolPassesHandlertest(t *testing.T) {
	t.Parallel()
	s := newBackend(t, bothPools[0]).newShop(t)
	var next atomic.Int64
	handlertest.Test(t, s.store.DB(), func(msg *message.Message) error {
		ctx := msg.Context()
		if err := note(ctx, s.db, 1, "a"); err != nil {
			return err
		}
		return s.inStep(ctx, func(tx step) error { return note(ctx, tx, 1, "b") })
	}, func() *message.Message { return numbered(context.Background(), int(next.Add(1))) }, "SELECT count(*) FROM notes")
}

func TestJoinPoolPanicsWithoutAPool(t *testing.T) {
	t.Parallel()
	assert.PanicsWithValue(t, "pgxstore.JoinPool: pool is nil", func() { pgxstore.JoinPool(nil) })
}

// If Concurrency exceeds the pool, the warning names the setting to raise, which differs for a pgxpool and a sql.DB.
func TestConcurrencyWarningNamesTheSettingOfItsPool(t *testing.T) {
	t.Parallel()
	cases{"": func(s *shop) {
		own, other := "pool_max_conns", "SetMaxOpenConns"
		if s.entry == joinDB {
			own, other = other, own
		}
		engine := core.StoreOf(s.store)
		assert.Empty(s, engine.ConcurrencyWarning(s.store.MaxTransactions()))
		warning := engine.ConcurrencyWarning(handlers) // They outnumber the connections.
		assert.Contains(s, warning, own)
		assert.NotContains(s, warning, other)
		assert.Equal(s, s.entry == joinDB, strings.Contains(warning, "never limit a sql.DB above a pgxpool"))
	}}.run(t, []setup{{entry: joinPool, size: 4}, {entry: joinDB, size: 4}})
}

const namedStatementCase = "a prepared statement's name is no command"
