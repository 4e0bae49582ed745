package postgres

import (
	"cmp"
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// InPGX replaces pgx.BeginTxFunc, for a store from pgxstore.Open. In a handler it uses a savepoint, so an error of work
// undoes its writes, and the handler can carry on even after a failed statement.
func InPGX(ctx context.Context, pool *pgxpool.Pool, level pgx.TxIsoLevel, work func(pgx.Tx) error) error {
	joined, err := pgxstore.JoinTx(ctx, level)
	if errors.Is(err, middleware.ErrNoTx) {
		return pgx.BeginTxFunc(ctx, pool, pgx.TxOptions{IsoLevel: level}, work)
	}
	if err != nil {
		return err
	}
	// The transaction can outlive ctx and commit, so the end of ctx must not keep the savepoint from being rolled back.
	err = pgx.BeginFunc(context.WithoutCancel(ctx), joined, func(tx pgx.Tx) error { return cmp.Or(work(tx), ctx.Err()) })
	if err != nil && deduplicator.Alone(ctx) != nil {
		// Under middleware.Groups a statement waits only briefly for a lock, so the step might succeed in a transaction
		// of its own. Alone has the message run again in one, even if the handler ignores this error.
		return errors.Join(err, deduplicator.ErrAlone)
	}
	return err
}
