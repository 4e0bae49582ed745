package pgxstore

import (
	"context"
	"regexp"
	"slices"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// In a transaction group, many messages share one connection. The pool's hook follows each of them in turn. If a statement
// could get another tenant than when its message runs singly, the group is rolled back and its messages run singly.

// groupHandler is one call of a handler in a transaction group.
type groupHandler struct {
	ctx      context.Context   //nolint:containedctx // A statement may have none. It ends when the handler returns.
	set      []context.Context // those of a set-based handler's messages
	hasBegun bool              // The handler has sent a statement.
	message  string            // the key of the latest statement's message, of which a set-based handler has several

	lacksMessage bool // The latest statement's context is no message's.
	hasSetForAll bool // A wrapper, or a statement without a message's context, has changed a setting for the whole batch.
}

// isRunning is false for a nil g.
func (g *groupHandler) isRunning() bool { return g != nil && g.ctx.Err() == nil }

// announce begins a handler's call. What a set-based handler's wrapper has set stays in force.
func (h *hookState) announce(handler context.Context, set core.Set) {
	h.handler = &groupHandler{ctx: handler}
	for _, msg := range set.Messages {
		h.handler.set = append(h.handler.set, msg.Context())
	}
	if set.HasBegunWork {
		h.matchSent()
		h.handler.hasSetForAll = h.hasOwnTenant
	}
}

// beginMessage returns nil unless a statement is the first of a message in a transaction group. It then forgets what earlier
// messages have set, and returns the context that the hook must follow. The hook must do so even if this statement changes
// a setting, which may be a user's id and not the tenant.
func (h *hookState) beginMessage(statement context.Context) (follow context.Context, err error) {
	g := h.handler
	if !g.isRunning() || sqldb.IsOfStore(statement) {
		return nil, nil
	}
	claim, hasClaim := core.ClaimFromContext(statement)
	g.lacksMessage = !hasClaim
	if g.hasBegun && (!hasClaim || claim.Key == g.message) {
		return nil, nil
	}
	if follow = statement; statement.Value(sqldb.TxKey{}) == nil {
		follow = g.ctx
	}
	if g.hasSetForAll {
		// Nobody knows whether the setting or the hook is meant to choose the tenant, so each message gets its own transaction.
		// If the hook would change nothing, that is needless for a setting that the handler has made ahead of its messages.
		isAheadOfMessages := g.hasBegun && g.message == ""
		if h.differsFrom(follow) || h.hasRunInTx && !isAheadOfMessages {
			return nil, core.Alone(g.ctx)
		}
		return nil, nil
	}
	h.matchSent()
	g.hasBegun, g.message = true, claim.Key
	// An earlier message may have replaced what the hook has set. If the hook has not run, it sets no message's tenant.
	h.mayBeReverted = h.mayBeReverted || h.hasRunInTx && (h.hasOwnTenant || h.hasOwnRole)
	h.hasOwnTenant = false
	return follow, nil
}

var savepointCommand = regexp.MustCompile(`^(SAVEPOINT|RELEASE|ROLLBACK) [^;]*$`)

// isAuxiliary recognizes the statements that the library sends for a handler, and that touch no rows: the empty one with
// which a probe finds its connection, and the commands for a step's savepoint, whose context has no transaction.
func isAuxiliary(query string, isJoined bool) bool {
	return query == "" || !isJoined && savepointCommand.MatchString(query)
}

// isSetMixed reports whether the hook would read other values from one of a set's messages than from the set's context.
func (h *hookState) isSetMixed() bool {
	g := h.handler
	return slices.ContainsFunc(g.set, func(message context.Context) bool {
		return slices.ContainsFunc(h.read, func(read contextValue) bool {
			return !isSame(h.valueIn(message, read.key), h.valueIn(g.ctx, read.key))
		})
	})
}

// dropsValue reports whether ctx lacks a value that the hook would read from the handler's context.
func (h *hookState) dropsValue(ctx context.Context) bool {
	return slices.ContainsFunc(h.read, func(read contextValue) bool {
		return ctx.Value(read.key) == nil && h.valueIn(h.handler.ctx, read.key) != nil
	})
}

// valueIn is ctx.Value, but returns nil for a value that cannot be a tenant.
func (h *hookState) valueIn(ctx context.Context, key any) any {
	if value := ctx.Value(key); !isContext(value) && !h.isSpan(key, value) {
		return value
	}
	return nil
}
