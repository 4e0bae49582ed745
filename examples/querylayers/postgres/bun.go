package postgres

import (
	"context"
	"database/sql"
	"errors"

	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// NewBun returns a database whose queries (NewSelect, NewUpdate, NewRaw and so on) run in the transaction of their
// context, if it has one. Its RunInTx, BeginTx, ExecContext and QueryContext still use the pool, so keep them out of
// handlers.
func NewBun(pool *sql.DB) *bun.DB {
	return bun.NewDB(pool, pgdialect.New(), bun.WithConnResolver(contextResolver{}))
}

type contextResolver struct{}

func (contextResolver) ResolveConn(ctx context.Context, _ bun.Query) bun.IConn {
	if tx, ok := middleware.TxFrom(ctx); ok {
		return tx
	}
	return nil
}

func (contextResolver) Close() error { return nil }

// InBun replaces RunInTx for a database from [NewBun]: work uses db with the context that it gets, also for nested
// calls. An error of work undoes its writes. In a handler, parallel calls run one at a time.
func InBun(ctx context.Context, db *bun.DB, level sql.IsolationLevel, work func(context.Context) error) error {
	joined, err := middleware.JoinTx(ctx, level)
	if err == nil {
		step, endTurn, err := awaitTurn(ctx, joined)
		if err != nil {
			return err
		}
		defer endTurn()
		return inSavepoint(step, joined, func() error { return work(step) })
	}
	if !errors.Is(err, middleware.ErrNoTx) {
		return err
	}
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: level})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	ctx = middleware.WithTx(ctx, tx.Tx)
	if err := work(ctx); err != nil {
		return err
	}
	return middleware.Commit(ctx)
}
