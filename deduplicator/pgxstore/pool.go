package pgxstore

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/internal/joindb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

// Pool is the result of [JoinPool]. It is safe for concurrent use.
type Pool struct {
	pool *pgxpool.Pool
	dsn  string
}

// JoinPool is middleware.JoinDB for pgx: the result uses the transaction of each call's context, and otherwise pool, which
// must be that of [Open]. Give it to your repositories, or to sqlc as its DBTX. JoinPool panics if pool is nil.
//
// In a handler, nothing commits until the handler has returned, and the rules, errors and warnings are those of JoinDB.
// Results are read completely. A deadlock or serialization failure repeats the attempt, even if the handler ignores it.
//
// There is no Acquire, because a connection of pool cannot join a transaction.
func JoinPool(pool *pgxpool.Pool) *Pool {
	if pool == nil {
		panic("pgxstore.JoinPool: pool is nil")
	}
	joindb.WatchHandlers()
	return &Pool{pool, pool.Config().ConnString()}
}

// Exec is [pgxpool.Pool.Exec].
func (p *Pool) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	target, done := p.route(ctx, sql)
	defer done()
	return target.Exec(ctx, sql, args...)
}

// Query is [pgxpool.Pool.Query].
func (p *Pool) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	target, done := p.route(ctx, sql)
	defer done()
	return target.Query(ctx, sql, args...)
}

// QueryRow is [pgxpool.Pool.QueryRow].
func (p *Pool) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	target, done := p.route(ctx, sql)
	defer done()
	return target.QueryRow(ctx, sql, args...)
}

// CopyFrom is [pgxpool.Pool.CopyFrom]. In a handler, source must not use the database.
func (p *Pool) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error) {
	target, done := p.route(ctx, "INSERT")
	defer done()
	return target.CopyFrom(ctx, table, columns, source)
}

// SendBatch is [pgxpool.Pool.SendBatch].
func (p *Pool) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	queries := make([]string, batch.Len())
	for i, query := range batch.QueuedQueries {
		queries[i] = query.SQL
	}
	target, done := p.route(ctx, queries...)
	defer done()
	return target.SendBatch(ctx, batch)
}

// Ping is [pgxpool.Pool.Ping]. In a handler it takes no second connection.
func (p *Pool) Ping(ctx context.Context) error {
	_, err := p.Exec(ctx, "-- ping")
	return err
}

// Close closes the pool, and so ends the store.
func (p *Pool) Close() { p.pool.Close() }

// Begin is [Pool.BeginTx] at any isolation level.
func (p *Pool) Begin(ctx context.Context) (pgx.Tx, error) { return p.BeginTx(ctx, pgx.TxOptions{}) }

const warnStrayBegin = "the handler begins a transaction on pgxstore.JoinPool without its message's context, so every " +
	"attempt repeats its writes: pass that context, or use the pool itself if they must outlast a rollback. It is at "

// BeginTx starts a savepoint if ctx has a transaction, and otherwise a transaction of the pool. Of the options, a savepoint
// has only its level checked, as by [JoinTx]. In a handler, too weak a level fails the attempt.
//
// Until the savepoint ends, other calls wait, unless their context is from [WithTx] for it. If it stays idle for 5 s
// meanwhile, the attempt fails.
func (p *Pool) BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	open, taken, err := p.join(ctx)
	switch {
	case err != nil:
		return nil, err
	case open == nil:
		if options.AccessMode != pgx.ReadOnly {
			joindb.WarnOfStray(warnStrayBegin)
		}
		return p.pool.BeginTx(ctx, options)
	}
	if options.IsoLevel != "" {
		err = requireIsolation(ctx, open, txscope.ParseIsolation(string(options.IsoLevel)))
	}
	if errors.Is(err, txscope.ErrIsolation) { // The pool has no such error, so a handler may take it for a refusal.
		joindb.FailAttempt(ctx, err)
	}
	switch {
	case err != nil:
		if taken != nil {
			taken.turn.Release()
		}
		return nil, err
	case taken == nil:
		return open.Begin(ctx)
	}
	if err := taken.turn.Begin(); err != nil {
		return nil, err
	}
	step := &savepoint{tx: taken, isStep: true}
	step.scope.Commit = step.Commit
	return step, nil
}

type querier interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// route returns where queries belong. Call done when the target's method has returned.
func (p *Pool) route(ctx context.Context, queries ...string) (target querier, done func()) {
	open, taken, err := p.join(ctx)
	switch {
	case err != nil:
		return &tx{unusable: err}, func() {}
	case taken != nil:
		return taken, taken.turn.Release
	case open != nil:
		return open, func() {}
	}
	for _, query := range queries {
		joindb.WarnIfStray(query)
	}
	return p.pool, func() {}
}

// otherPoolError is permanent, because only a change of code can fix it.
type otherPoolError struct{}

func (otherPoolError) Permanent() bool { return true }
func (otherPoolError) Error() string {
	return "pgxstore.JoinPool: the context's transaction belongs to another pool; " +
		"join only the pool of pgxstore.Open, and use another database without JoinPool"
}

// join returns the transaction of ctx, or nil if the pool serves ctx. If it has taken a turn, it also returns it as taken.
func (p *Pool) join(ctx context.Context) (open pgx.Tx, taken *tx, err error) {
	current := ctx.Value(sqldb.TxKey{})
	if given, ok := current.(transaction); ok {
		if conn := given.Conn(); conn != nil && conn.Config().ConnString() != p.dsn { // A pool does not list its connections.
			return nil, nil, otherPoolError{}
		}
		return given.Tx, nil, nil
	}
	point, _ := ctx.Value(savepointKey{}).(*savepoint)
	if point != nil && point.sql == current && point.turn != nil && !point.turn.isCommitted.Load() {
		if point.turn.conn.pool != p.pool {
			return nil, nil, otherPoolError{}
		}
		return point, nil, nil
	}
	inner, err := joindb.TakeTurn(ctx)
	if inner == nil {
		return nil, nil, err
	}
	taken = &tx{sql: inner.Tx()}
	probe := &use{work: func(conn *pgx.Conn) error { taken.conn = conn; return nil }}
	err = inner.Send("", func() error {
		err := probe.send(ctx, taken.sql)
		if isForeign(ctx, probe, err) || probe.conn != nil && probe.conn.pool != p.pool {
			return otherPoolError{}
		}
		return err
	})
	if err != nil {
		inner.Release()
		return nil, nil, err
	}
	taken.turn = &turn{Turn: inner, conn: probe.conn}
	return taken, taken, nil
}

// turn is that of a statement or a step. Transaction managers can end a step from another goroutine.
type turn struct {
	*joindb.Turn
	conn *conn

	mu          sync.Mutex
	hasEnded    bool
	isCommitted atomic.Bool
}

var errBusy = errors.New("pgxstore.JoinPool: the transaction is busy; like one of pgx, it takes one call at a time")

func (t *turn) submit(ctx context.Context, request *use) error {
	if !t.mu.TryLock() {
		return errBusy
	}
	defer t.mu.Unlock()
	if t.hasEnded {
		return pgx.ErrTxClosed
	}
	for _, query := range request.batch { // One of them may be a COMMIT.
		if err := t.Send(query.SQL, func() error { return nil }); err != nil {
			return err
		}
	}
	work := request.work
	request.work = func(conn *pgx.Conn) error {
		defer t.lockTypes()()
		return work(conn)
	}
	return t.Send(request.query, func() error { return request.send(ctx, t.Tx()) })
}

func (t *turn) end(commit bool) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasEnded {
		return pgx.ErrTxClosed
	}
	t.hasEnded = true
	err := t.End(commit)
	t.isCommitted.Store(commit && err == nil)
	if err != nil {
		return fmt.Errorf("pgxstore.JoinPool: end a savepoint: %w", err)
	}
	return nil
}

// lockTypes does nothing for a nil t.
func (t *turn) lockTypes() (unlock func()) {
	if t == nil {
		return func() {}
	}
	t.conn.types.Lock()
	return t.conn.types.Unlock
}

// watchedSource lets the source of a CopyFrom scan earlier rows, and keeps it from waiting for its own statement for ever.
type watchedSource struct {
	pgx.CopyFromSource
	turn *turn
}

func (s watchedSource) call(callback func()) {
	s.turn.conn.types.Unlock()
	defer s.turn.conn.types.Lock()
	s.turn.InCallback(callback)
}

func (s watchedSource) Next() (ok bool) {
	s.call(func() { ok = s.CopyFromSource.Next() })
	return ok
}

func (s watchedSource) Values() (values []any, err error) {
	s.call(func() { values, err = s.CopyFromSource.Values() })
	return values, err
}
