package middleware

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

var (
	// ErrNoTx says that a context has no transaction for [JoinTx] to join. The caller may begin its own.
	ErrNoTx = txscope.ErrNoTx

	// ErrIsolation says that a transaction's isolation level is weaker than [JoinTx] requires, or cannot be known. It is
	// permanent: a handler that returns it has its message held.
	ErrIsolation = txscope.ErrIsolation
)

// JoinTx returns the transaction of ctx if its isolation level is at least level. It is for a repository that used to
// begin its own transaction at that level, and would lose updates at a weaker one. The caller must not end it.
//
// It returns [ErrNoTx] where [TxFrom] returns false, and [ErrIsolation] for a weaker level. [sql.LevelDefault] accepts
// any. In a handler the level is that of deduplicator.Isolation, and the check costs no statement. Under [WithTx] it
// asks the database, which MySQL and MariaDB cannot answer: there it returns ErrIsolation unless [WithTxAt] was used.
func JoinTx(ctx context.Context, level sql.IsolationLevel) (*sql.Tx, error) {
	tx, ok := TxFrom(ctx)
	if !ok {
		return nil, fmt.Errorf("middleware.JoinTx: %w", ErrNoTx)
	}
	if level == sql.LevelDefault {
		return tx, nil
	}
	isolation, err := isolationOf(ctx, tx)
	if err == nil {
		err = isolation.Require(level)
	}
	if err != nil {
		return nil, fmt.Errorf("middleware.JoinTx: %w", err)
	}
	return tx, nil
}

// statedLevelKey is the context key of the level that [WithTxAt] was given for a transaction.
type statedLevelKey struct{ tx *sql.Tx }

// WithTxAt is [WithTx] for a transaction that was begun at level. [JoinTx] relies on that instead of asking the
// database, unless it is [sql.LevelDefault].
func WithTxAt(ctx context.Context, tx *sql.Tx, level sql.IsolationLevel) context.Context {
	return context.WithValue(WithTx(ctx, tx), statedLevelKey{tx}, level)
}

func isolationOf(ctx context.Context, tx *sql.Tx) (txscope.Isolation, error) {
	if isolation, ok := core.HandlerIsolation(ctx); ok {
		return isolation, nil
	}
	if level, _ := ctx.Value(statedLevelKey{tx}).(sql.IsolationLevel); level != sql.LevelDefault {
		return txscope.Isolation{Level: level}, nil
	}

	// A transaction does not tell its dialect. PostgreSQL comes first, because only there a failed statement aborts it.
	var response string
	err := tx.QueryRowContext(ctx, txscope.PostgresIsolation).Scan(&response)
	switch {
	case err == nil:
		return txscope.Isolation{Level: txscope.ParseIsolation(response)}, nil
	case tx.QueryRowContext(ctx, "SELECT sqlite_version()").Scan(&response) == nil:
		return txscope.Isolation{Level: sql.LevelSerializable}, nil
	case tx.QueryRowContext(ctx, "SELECT @@version").Scan(&response) == nil:
		return txscope.Isolation{}, fmt.Errorf("%w, or may not: MySQL and MariaDB do not report it, "+
			"so state it with middleware.WithTxAt", ErrIsolation)
	}
	return txscope.Isolation{}, fmt.Errorf("read the isolation level: %w", err)
}
