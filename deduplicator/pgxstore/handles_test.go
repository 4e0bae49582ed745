package pgxstore_test

import (
	"context"
	"database/sql"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These interfaces let one test run on both middleware.JoinDB and pgxstore.JoinPool.
type (
	session interface {
		exec(ctx context.Context, query string, args ...any) error
		scan(ctx context.Context, dest any, query string, args ...any) error
		query(ctx context.Context, query string, args ...any) (rows cursor, closeRows func(), err error)
	}

	cursor interface {
		Next() bool
		Scan(dest ...any) error
		Err() error
	}

	handle interface {
		session
		begin(ctx context.Context, options sql.TxOptions) (step, error)
	}

	step interface {
		session
		commit(ctx context.Context) error
		rollback(ctx context.Context) error
		context(parent context.Context) context.Context // It carries the step.
		forOutbox() deduplicator.Transaction
	}
)

type sqlSession struct {
	db interface {
		ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
		QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
		QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
	}
}

func (s sqlSession) exec(ctx context.Context, query string, args ...any) error {
	_, err := s.db.ExecContext(ctx, query, args...)
	return err
}

func (s sqlSession) scan(ctx context.Context, dest any, query string, args ...any) error {
	return s.db.QueryRowContext(ctx, query, args...).Scan(dest)
}

func (s sqlSession) query(ctx context.Context, query string, args ...any) (cursor, func(), error) {
	rows, err := s.db.QueryContext(ctx, query, args...)
	return rows, func() { rows.Close() }, err
}

type sqlHandle struct {
	sqlSession
	joined *sql.DB
}

func (h sqlHandle) begin(ctx context.Context, options sql.TxOptions) (step, error) {
	tx, err := h.joined.BeginTx(ctx, &options)
	return sqlStep{sqlSession{tx}, tx}, err
}

type sqlStep struct {
	sqlSession
	tx *sql.Tx
}

func (s sqlStep) commit(context.Context) error                { return s.tx.Commit() }
func (s sqlStep) rollback(context.Context) error              { return s.tx.Rollback() }
func (s sqlStep) context(ctx context.Context) context.Context { return middleware.WithTx(ctx, s.tx) }
func (s sqlStep) forOutbox() deduplicator.Transaction         { return s.tx }

type pgxSession struct {
	db interface {
		DBTX
		Exec(ctx context.Context, query string, args ...any) (pgconn.CommandTag, error)
	}
}

func (s pgxSession) exec(ctx context.Context, query string, args ...any) error {
	_, err := s.db.Exec(ctx, query, args...)
	return err
}

func (s pgxSession) scan(ctx context.Context, dest any, query string, args ...any) error {
	return s.db.QueryRow(ctx, query, args...).Scan(dest)
}

func (s pgxSession) query(ctx context.Context, query string, args ...any) (cursor, func(), error) {
	rows, err := s.db.Query(ctx, query, args...)
	return rows, rows.Close, err
}

type pgxHandle struct {
	pgxSession
	joined *pgxstore.Pool
}

func (h pgxHandle) begin(ctx context.Context, options sql.TxOptions) (step, error) {
	var own pgx.TxOptions
	if options.Isolation != sql.LevelDefault {
		own.IsoLevel = pgx.TxIsoLevel(strings.ToLower(options.Isolation.String()))
	}
	if options.ReadOnly {
		own.AccessMode = pgx.ReadOnly
	}
	tx, err := h.joined.BeginTx(ctx, own)
	return pgxStep{pgxSession{tx}, tx}, err
}

type pgxStep struct {
	pgxSession
	tx pgx.Tx
}

func (s pgxStep) commit(ctx context.Context) error            { return s.tx.Commit(ctx) }
func (s pgxStep) rollback(ctx context.Context) error          { return s.tx.Rollback(ctx) }
func (s pgxStep) context(ctx context.Context) context.Context { return pgxstore.WithTx(ctx, s.tx) }
func (s pgxStep) forOutbox() deduplicator.Transaction         { return pgxstore.Transaction(s.tx) }
