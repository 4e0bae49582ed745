package middleware

import (
	"context"
	"database/sql"
	"errors"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/txscope"
)

// Tx returns the transaction of the handler that ctx, a message's context, belongs to. It is committed after the
// handler returns nil: do not end it. Tx panics where [TxFrom] returns false.
func Tx(ctx context.Context) *sql.Tx {
	tx, ok := TxFrom(ctx)
	if !ok {
		panic("middleware.Tx: no transaction; the context must be that of a message in a handler that " +
			"middleware.Deduplicate protects, or NewDeduplication or NewStaleRejection, or come from middleware.WithTx")
	}
	return tx
}

// TxFrom returns the transaction of a protected handler or of [WithTx], and false if ctx has none.
func TxFrom(ctx context.Context) (*sql.Tx, bool) { return sqldb.TxFromContext(ctx) }

// WithTx returns a context that carries tx, so that unit tests and HTTP handlers can share repositories and
// Outbox.Publisher() with message handlers. The caller ends tx, with [Commit] if anything may call [AfterCommit].
// WithTx panics if tx is nil.
func WithTx(ctx context.Context, tx *sql.Tx) context.Context {
	if tx == nil {
		panic("middleware.WithTx: tx is nil")
	}
	if current, _ := TxFrom(ctx); current == tx {
		return ctx
	}
	scope := &txscope.Scope{Commit: func(context.Context) error { return tx.Commit() }}
	return scope.Context(context.WithValue(ctx, sqldb.TxKey{}, tx))
}

// AfterCommit calls f after the transaction of ctx has committed, and never for an attempt that is rolled back. Use it
// to invalidate a cache or to count. If ctx has no transaction, f is called at once. One that is registered by another
// such function runs after those that are waiting, and one that is registered when all have run is called at once.
//
// In a handler, functions run in order before the message is acked, and a panic is logged. They run at most once: not
// after a crash, nor if the reply to the commit is lost. What must happen belongs in the outbox.
func AfterCommit(ctx context.Context, f func()) {
	if scope := txscope.From(ctx); scope != nil {
		scope.AfterCommit(f)
		return
	}
	f()
}

// Commit commits the transaction that was given to [WithTx] or pgxstore.WithTx, and then calls its [AfterCommit]
// functions. It returns the error of the commit, and an error without doing anything for any other context. If a
// function panics, the others still run before the panic propagates.
func Commit(ctx context.Context) error {
	scope := txscope.From(ctx)
	if scope == nil || scope.Commit == nil {
		return errors.New("middleware.Commit: the context must come from WithTx; a handler commits by returning nil")
	}
	if err := scope.Commit(ctx); err != nil {
		return err
	}
	scope.RunHooks(func(hook func()) { hook() })
	return nil
}

// InTransaction runs middlewares inside each message's transaction, the first outermost, so that they can use [Tx]:
// to set the tenant, for example. They do not run for duplicates and stale events. What they do to returned messages
// is stored with these.
//
// An attempt is rolled back if one of them swallows the error of what it calls, or calls that twice.
func InTransaction(middlewares ...message.HandlerMiddleware) Option {
	return func(c *config) {
		for i, m := range middlewares {
			c.check(m != nil, "InTransaction: middleware %d is nil", i+1)
		}
		c.inTransaction = append(c.inTransaction, middlewares...)
	}
}
