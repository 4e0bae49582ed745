// Package txscope keeps the functions that wait for the commit of a context's transaction.
package txscope

import (
	"context"
	"sync"
)

// Scope belongs to one attempt of a handler, or to a caller's own transaction. It is safe for concurrent use.
type Scope struct {
	// Commit commits a caller's own transaction. It is nil in a handler.
	Commit func(ctx context.Context) error

	mu    sync.Mutex
	hooks []func()
}

type scopeKey struct{}

// Context returns ctx with the scope.
func (s *Scope) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, s)
}

// From returns the scope of ctx, or nil.
func From(ctx context.Context) *Scope {
	scope, _ := ctx.Value(scopeKey{}).(*Scope)
	return scope
}

// AfterCommit registers a function.
func (s *Scope) AfterCommit(hook func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hooks = append(s.hooks, hook)
}

// TakeHooks returns the registered functions in order, once.
func (s *Scope) TakeHooks() []func() {
	s.mu.Lock()
	defer s.mu.Unlock()
	hooks := s.hooks
	s.hooks = nil
	return hooks
}
