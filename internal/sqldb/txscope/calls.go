package txscope

import (
	"context"
	"slices"
	"sync"
)

// UnknownCalls collects a message's ledger calls that have no outcome, over all its attempts. The zero value is ready
// for concurrent use.
type UnknownCalls struct {
	mu   sync.Mutex
	keys []string
}

// UnknownCallsKey is the context key of a *[UnknownCalls].
type UnknownCallsKey struct{}

// NoteCall records whether the call with an idempotency key lacks its outcome, if ctx has an [UnknownCalls].
func NoteCall(ctx context.Context, key string, isUnknown bool) {
	c, ok := ctx.Value(UnknownCallsKey{}).(*UnknownCalls)
	if !ok {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.keys = slices.DeleteFunc(c.keys, func(other string) bool { return other == key })
	if isUnknown {
		c.keys = append(c.keys, key)
	}
}

// Keys returns the calls' idempotency keys.
func (c *UnknownCalls) Keys() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.keys)
}
