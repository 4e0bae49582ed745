package pgxstore_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// requests is a tracer that keeps each request's statements.
type requests struct {
	mu  sync.Mutex
	all [][]string
}

func (r *requests) add(statements ...string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.all = append(r.all, statements)
}

// take returns the requests since its last call.
func (r *requests) take() (all [][]string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	all, r.all = r.all, nil
	return all
}

func (r *requests) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	r.add(data.SQL)
	return ctx
}

func (r *requests) TraceBatchStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	var statements []string
	for _, queued := range data.Batch.QueuedQueries {
		statements = append(statements, queued.SQL)
	}
	r.add(statements...)
	return ctx
}

func (*requests) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData)     {}
func (*requests) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData) {}
func (*requests) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData)     {}

// till handles one event at a time, so each meets the statements that those before it have prepared.
type till struct {
	*testing.T
	admin, pool  *sql.DB
	store        *deduplicator.Store
	requests     requests
	events, runs int
}

const (
	addPayment  = "INSERT INTO payments (amount) VALUES ($1)"
	getDecimals = "DELETE FROM payments; ALTER TABLE payments ALTER amount TYPE numeric(12, 2)"
)

func newTill(t *testing.T, mode pgx.QueryExecMode) *till {
	t.Helper()
	if testdb.OnCitus() {
		t.Skip("types are not checked on Citus")
	}
	database := testdb.Create(t, testdb.PGX)
	s := &till{T: t, admin: database.Open(t)}
	testdb.Exec(t, s.admin, "CREATE TABLE payments (amount int, at timestamp, note varchar(100))")
	config := must(pgx.ParseConfig(database.DSN))(t)
	config.DefaultQueryExecMode, config.Tracer = mode, &s.requests
	s.pool = pgxstore.OpenDB(*config)
	t.Cleanup(func() { _ = s.pool.Close() })
	s.store = must(deduplicator.Open(t.Context(), s.pool))(t)
	return s
}

type work func(ctx context.Context) error

func executes(query string, args ...any) work {
	return func(ctx context.Context) error { return sqlSession{middleware.Tx(ctx)}.exec(ctx, query, args...) }
}

var pays = executes(addPayment, 12.75)

// attempt gives a new event one attempt.
func (s *till) attempt(do work) error {
	s.events++
	claim := core.Claim{Handler: "till", Key: fmt.Sprint(s.events)}
	_, err := core.StoreOf(s.store).Process(s.Context(), claim, func(ctx context.Context, _ *core.Tx) error {
		s.runs++
		return do(ctx)
	})
	return err
}

// handle wants each of some events to succeed at its first attempt.
func (s *till) handle(events int, do work) {
	s.Helper()
	for range events {
		require.NoError(s, s.attempt(do))
	}
}

func (s *till) wantUncutPayments(n int) {
	s.Helper()
	testdb.Want(s, s.admin, n, "SELECT count(*) FROM payments")
	testdb.Want(s, s.admin, n, "SELECT count(*) FROM payments WHERE amount = 12.75")
}

// fromCents is a [pgx.QueryRewriter] that converts its first argument in place.
type fromCents struct{}

func (fromCents) RewriteQuery(_ context.Context, _ *pgx.Conn, query string, args []any) (string, []any, error) {
	if cents, ok := args[0].(float64); ok {
		args[0] = cents / 100
	}
	return query, args, nil
}

func TestAmountIsNotCutAfterItsColumnHasGotDecimals(t *testing.T) {
	t.Parallel()
	onPgx := func(do func(ctx context.Context, tx pgx.Tx) error) func(*till) work {
		return func(*till) work { return func(ctx context.Context) error { return do(ctx, pgxstore.Tx(ctx)) } }
	}
	paths := map[string]func(*till) work{
		"Exec":      func(*till) work { return pays },
		"a comment": func(*till) work { return executes("-- name: Pay :exec\n"+addPayment, 12.75) },
		"Query": func(*till) work {
			return func(ctx context.Context) error {
				return sqlSession{middleware.Tx(ctx)}.scan(ctx, new(int), addPayment+" RETURNING 1", 12.75)
			}
		},
		"sql.Stmt": func(s *till) work {
			insert := must(s.pool.PrepareContext(s.Context(), addPayment))(s)
			return func(ctx context.Context) error {
				_, err := middleware.Tx(ctx).StmtContext(ctx, insert).ExecContext(ctx, 12.75)
				return err
			}
		},
		"named arguments": onPgx(func(ctx context.Context, tx pgx.Tx) error {
			return pgxSession{tx}.exec(ctx, "INSERT INTO payments VALUES (@amount)", pgx.NamedArgs{"amount": 12.75})
		}),
		"rewriter that changes its arguments": onPgx(func(ctx context.Context, tx pgx.Tx) error {
			return pgxSession{tx}.exec(ctx, addPayment, fromCents{}, 1275.0)
		}),
		"named statement": onPgx(func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.Prepare(ctx, "pay", addPayment)
			return errors.Join(err, pgxSession{tx}.exec(ctx, "pay", 12.75))
		}),
		"batch": onPgx(func(ctx context.Context, tx pgx.Tx) error {
			batch := &pgx.Batch{}
			batch.Queue(addPayment, 12.75)
			return tx.SendBatch(ctx, batch).Close()
		}),
		"COPY": onPgx(func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.CopyFrom(ctx, pgx.Identifier{"payments"}, []string{"amount"}, pgx.CopyFromRows([][]any{{12.75}}))
			return err
		}),
	}
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe} {
		for name, path := range paths {
			t.Run(mode.String()+"/"+name, func(t *testing.T) {
				t.Parallel()
				s := newTill(t, mode)
				pay := path(s)
				// After the first event the statement has no guard yet, and after the fourth it has.
				for _, before := range []int{1, 4} {
					testdb.Exec(t, s.admin, "ALTER TABLE payments ALTER amount TYPE int")
					s.handle(before, pay)
					testdb.Exec(t, s.admin, getDecimals)
					s.handle(2, pay)
					s.wantUncutPayments(2)
				}
				require.Greater(t, s.runs, s.events, "no statement was outdated")
				require.LessOrEqual(t, s.runs, s.events+3, "a statement has stayed outdated")
			})
		}
	}
}

// The migration commits after the attempt has begun.
func TestTimeIsNotShiftedByAMigrationWithinTheAttempt(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	visit := executes("INSERT INTO payments (at) VALUES ($1)", time.Date(2026, 7, 1, 14, 0, 0, 0, time.FixedZone("", 7200)))
	s.handle(3, visit)
	migrate := sync.OnceFunc(func() {
		testdb.Exec(t, s.admin, "DELETE FROM payments; ALTER TABLE payments ALTER at TYPE timestamptz")
	})
	s.handle(1, func(ctx context.Context) error { migrate(); return visit(ctx) })
	testdb.Want(t, s.admin, 1, "SELECT count(*) FROM payments WHERE at = '2026-07-01 12:00:00+00'")
}

// The pool has more outdated connections than one attempt has runs.
func TestEventAfterAChangeOfTypeStaysOnItsConnection(t *testing.T) {
	t.Parallel()
	const connections = 17
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	s.pool.SetMaxIdleConns(connections)
	var all []*sql.Conn
	for range connections {
		all = append(all, must(s.pool.Conn(t.Context()))(t))
	}
	for _, conn := range all {
		noError(t, errors.Join(sqlSession{conn}.exec(t.Context(), addPayment, 12), conn.Close()))
	}
	testdb.Exec(t, s.admin, getDecimals)
	s.handle(1, pays)
	s.wantUncutPayments(1)
	assert.Equal(t, 2, s.runs)
}

func TestChangesThatKeepAStatementsTypesRunNoHandlerAgain(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	reads := executes("SELECT FROM payments WHERE amount = $1", 12)
	usesTemporaryTable := func(ctx context.Context) error {
		return errors.Join(executes("CREATE TEMPORARY TABLE scratch (n int)")(ctx),
			executes("INSERT INTO scratch VALUES ($1)", 1)(ctx), executes("DROP TABLE scratch")(ctx))
	}
	for _, change := range []string{
		"ANALYZE payments", "ALTER TABLE payments ADD fee int", "ALTER TABLE payments ALTER note TYPE text",
		"ALTER TABLE payments DROP at", "SELECT 1",
	} {
		s.handle(3, pays)
		s.handle(3, reads)
		s.handle(1, usesTemporaryTable)
		testdb.Exec(t, s.admin, change)
	}
	assert.Equal(t, s.events, s.runs)
	testdb.Want(t, s.admin, 15, "SELECT count(*) FROM payments")
}

func TestStepsOfACommitRunOnceAlthoughAGuardFails(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	s.handle(3, pays)
	testdb.Exec(t, s.admin, "DELETE FROM payments; ALTER TABLE payments DROP note")
	last := &sqldb.Step{Text: "INSERT INTO payments (amount) VALUES (1)"}
	s.handle(1, func(ctx context.Context) error {
		return errors.Join(pays(ctx), sqldb.SendWithCommit(ctx, middleware.Tx(ctx), last))
	})
	assert.EqualValues(t, 1, last.Affected)
	testdb.Want(t, s.admin, 1, "SELECT count(*) FROM payments WHERE amount = 1")
}

// Two tenants share a statement, and only the second has been migrated.
func TestAmountIsNotCutForAMigratedTenant(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	var schema string
	noError(t, s.admin.QueryRow("SELECT current_schema() || '_migrated'").Scan(&schema))
	testdb.Exec(t, s.admin, "CREATE SCHEMA "+schema+"; CREATE TABLE "+schema+".payments (amount numeric)")
	t.Cleanup(func() { _, _ = s.admin.Exec("DROP SCHEMA " + schema + " CASCADE") })
	s.handle(3, pays)
	s.handle(2, func(ctx context.Context) error {
		return errors.Join(executes("SET LOCAL search_path = "+schema)(ctx), pays(ctx))
	})
	testdb.Want(t, s.admin, 2, "SELECT count(*) FROM "+schema+".payments WHERE amount = 12.75")
}

func TestCheckOfTypesTakesNoRequestOfItsOwn(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	commitOf := func(do work, wantRequests int) []string {
		s.handle(3, do)
		s.requests.take()
		s.handle(1, do)
		sent := s.requests.take()
		require.Len(t, sent, wantRequests, "BEGIN, the handler's statements and COMMIT")
		return sent[len(sent)-1]
	}
	ofStore := &sqldb.Statement{Text: "SELECT FROM processed_messages LIMIT $1"}
	assert.Len(t, commitOf(func(ctx context.Context) error {
		_, err := ofStore.ExecTx(ctx, middleware.Tx(ctx), 1)
		return errors.Join(err, pays(ctx), executes("DELETE FROM payments WHERE amount = $1", 0)(ctx))
	}, 5), 3, "a savepoint, a guard for the handler's table, and COMMIT")

	assert.Equal(t, []string{"COMMIT"}, commitOf(func(ctx context.Context) error {
		traced := executes(fmt.Sprintf("%s /* trace %d */", addPayment, s.events), 12)
		return errors.Join(traced(ctx), traced(ctx))
	}, 4))
}

func TestConnectionThatIsLostInTheCheckIsNotBlamedOnTheHandler(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	s.handle(3, pays)
	err := s.attempt(func(ctx context.Context) error {
		err := pays(ctx)
		const kill = "SELECT pg_terminate_backend($1, 60000)"
		return errors.Join(err, sqlSession{s.admin}.exec(ctx, kill, pgxstore.Tx(ctx).Conn().PgConn().PID()))
	})
	require.ErrorIs(t, err, sqldb.ErrLostInCommit)
	assert.NotContains(t, strings.ToLower(err.Error()), "ignore")
}

func TestPreparedStatementWorksAfterItsParameterHasBecomeAUUID(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	insert := must(s.pool.PrepareContext(t.Context(), "INSERT INTO payments (note) VALUES ($1)"))(t)
	notes := func(ctx context.Context) error {
		_, err := middleware.Tx(ctx).StmtContext(ctx, insert).ExecContext(ctx, "6f1c2b1e-0000-4000-8000-000000000000")
		return err
	}
	s.handle(3, notes)
	testdb.Exec(t, s.admin, "ALTER TABLE payments ALTER note TYPE uuid USING note::uuid")
	s.handle(1, notes)
	assert.Equal(t, s.events+1, s.runs)
}

func TestPreparedStatementTakesALargeNumberAfterItsColumnHasGrown(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	insert := must(s.pool.PrepareContext(t.Context(), addPayment))(t)
	paysMuch := func(ctx context.Context) error {
		_, err := middleware.Tx(ctx).StmtContext(ctx, insert).ExecContext(ctx, 1<<40)
		return err
	}
	testdb.Exec(t, s.admin, "ALTER TABLE payments ALTER amount TYPE bigint")
	require.ErrorContains(t, s.attempt(paysMuch), "int4")
	s.handle(1, paysMuch)
}

func TestWrongSQLIsNotTakenForAnOutdatedStatement(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	testdb.Exec(t, s.admin, `CREATE FUNCTION pay(value text) RETURNS void LANGUAGE plpgsql AS
		$$ BEGIN EXECUTE 'UPDATE payments SET amount = $1' USING value; END $$`)
	for _, query := range []string{"SELECT pay($1)", "UPDATE payments SET amount = $1::text"} {
		require.ErrorContains(t, s.attempt(executes(query, "x")), "42804")
	}
	assert.Equal(t, s.events, s.runs)
}

// A middleware's query runs outside the transaction, where the store cannot repeat it.
func TestPreparedQueryOutsideATransactionKeepsItsSessionAfterAnAddedColumn(t *testing.T) {
	t.Parallel()
	s := newTill(t, pgx.QueryExecModeCacheStatement)
	session := must(s.pool.Conn(t.Context()))(t)
	defer func() { noError(t, session.Close()) }()
	query := must(session.PrepareContext(t.Context(), "SELECT * FROM payments"))(t)
	defer func() { noError(t, query.Close()) }()
	testdb.Exec(t, s.admin, "ALTER TABLE payments ADD fee int")
	rows := must(query.QueryContext(t.Context()))(t)
	defer rows.Close()
	assert.Contains(t, must(rows.Columns())(t), "fee")
	noError(t, rows.Err())
}
