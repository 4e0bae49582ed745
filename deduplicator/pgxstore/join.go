package pgxstore

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

// JoinTx returns the transaction of ctx if its isolation level is at least level, like middleware.JoinTx. An empty
// level accepts any. The caller must not end the transaction.
//
// It returns middleware.ErrNoTx if ctx has none, and middleware.ErrIsolation for a weaker level. Under [WithTx] the
// check costs one statement.
func JoinTx(ctx context.Context, level pgx.TxIsoLevel) (pgx.Tx, error) {
	required := txscope.ParseIsolation(string(level))
	if required == sql.LevelDefault && level != "" {
		return nil, fmt.Errorf("%w: pgxstore.JoinTx: level is %q, must be one of pgx's, such as pgx.RepeatableRead",
			deduplicator.ErrInvalidOption, level)
	}
	tx, err := txFrom(ctx)
	if tx == nil {
		err = txscope.ErrNoTx
	}
	if err == nil && level != "" {
		err = requireIsolation(ctx, tx, required)
	}
	if err != nil {
		return nil, fmt.Errorf("pgxstore.JoinTx: %w", err)
	}
	return tx, nil
}

func requireIsolation(ctx context.Context, tx pgx.Tx, required sql.IsolationLevel) error {
	if isolation, ok := core.HandlerIsolation(ctx); ok {
		return isolation.Require(required)
	}
	var name string
	if err := tx.QueryRow(ctx, txscope.PostgresIsolation).Scan(&name); err != nil {
		return fmt.Errorf("read the isolation level: %w", err)
	}
	return txscope.Isolation{Level: txscope.ParseIsolation(name)}.Require(required)
}
