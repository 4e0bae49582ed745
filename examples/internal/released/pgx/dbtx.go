package main

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
)

// joiningPool is a DBTX for sqlc. It uses the transaction of each call's context, and otherwise the pool, so one Queries
// serves message handlers and HTTP handlers. Give it the pool of pgxstore.Open: another database is not noticed.
//
// Once a message's transaction has ended, calls with its context fail. So an AfterCommit function needs another context.
type joiningPool struct{ pool *pgxpool.Pool }

// querier is what a pool and a transaction have in common. sqlc adds the last two methods to its DBTX for queries with
// :copyfrom and :batch.
type querier interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

func (j joiningPool) current(ctx context.Context) querier {
	if tx, ok := pgxstore.TxFrom(ctx); ok {
		return tx
	}
	return j.pool
}

func (j joiningPool) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	return j.current(ctx).Exec(ctx, sql, args...)
}

func (j joiningPool) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	return j.current(ctx).Query(ctx, sql, args...)
}

func (j joiningPool) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	return j.current(ctx).QueryRow(ctx, sql, args...)
}

func (j joiningPool) CopyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource,
) (int64, error) {
	return j.current(ctx).CopyFrom(ctx, table, columns, rows)
}

func (j joiningPool) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	return j.current(ctx).SendBatch(ctx, batch)
}
