package middleware

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// RunOnce lets work take effect once for a key, in code outside a Router, such as an HTTP request with an Idempotency-Key.
// It calls work in a transaction of store that also records the key. As in a handler, the context of work serves [Tx],
// [JoinDB], [AfterCommit] and the outbox, which some process must run. Work must not end the transaction. No
// response is stored.
//
// Name is a constant that scopes the keys as a handler's name does, for all services on the store's tables. Content is what a
// repeated call must have too, such as the request's body; it may be nil, and only a hash is stored.
//
// If the error is nil, the key's effect is committed. Ran is false if an earlier call has committed it, and also if the reply
// to this call's commit was lost. Values that work has computed are then void, and its AfterCommit functions are dropped.
//
// Work runs on the calling goroutine, and runs again after a deadlock, a lost connection, or a slow statement in a full pool.
// If it returns an error or panics, or if ctx ends before the commit, nothing is recorded, and the key can be used again. A
// panic propagates, as does that of an AfterCommit function after the commit.
//
// After [deduplicator.ErrUnavailable], the effect may have been committed, so repeat the call with the same key. The
// package's documentation lists the errors, under "Errors of RunOnce".
//
// A key has no known age, so work runs again once its key is deleted. Even under a Retention, keys therefore stay until you
// call [deduplicator.Store.Clean] with name, or until a handler of the same name deletes them with its own.
func RunOnce(
	ctx context.Context, store *deduplicator.Store, name, key string, content []byte, work func(ctx context.Context) error,
) (ran bool, err error) {
	switch {
	case store == nil:
		return false, invalidRunOnce("store is nil")
	case name == "":
		return false, invalidRunOnce("name is empty")
	case work == nil:
		return false, invalidRunOnce("work is nil")
	case hasOpenTx(ctx):
		return false, invalidRunOnce("the context already has a transaction, and work would commit apart from it: " +
			"in a protected handler or in another RunOnce, call work directly; elsewhere, begin the transaction inside work")
	case key == "":
		return false, fmt.Errorf("%w: middleware.RunOnce: key is empty", deduplicator.ErrNoKey)
	}
	if err := core.StoreOf(store).RefuseLoweredIsolation(); err != nil {
		return false, fmt.Errorf("middleware.RunOnce: %w", err)
	}
	return core.StoreOf(store).RunOnce(ctx, name, key, content, work)
}

func invalidRunOnce(problem string) error {
	return fmt.Errorf("%w: middleware.RunOnce: %s", deduplicator.ErrInvalidOption, problem)
}

// hasOpenTx is false in an [AfterCommit] function. A transaction of pgxstore.WithTx does not tell whether it has ended.
func hasOpenTx(ctx context.Context) bool {
	switch ctx.Value(sqldb.TxKey{}).(type) {
	case nil:
		return core.InHandler(ctx) // pgxstore.WithTx can hide a handler's transaction.
	case *sql.Tx:
		return innermostOpen(ctx) != nil
	}
	return true
}
