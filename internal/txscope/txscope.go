package txscope

import (
	"context"
	"sync"
)

// Scope belongs to one attempt of a handler, or to a caller's own transaction. It is safe for concurrent use.
type Scope struct {
	// Commit commits a caller's own transaction. It is nil in a handler.
	Commit func(ctx context.Context) error

	mu       sync.Mutex
	hooks    []func()
	finished bool // The transaction has committed, and all hooks have been called.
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

// AfterCommit registers a function, or calls it at once if [Scope.RunHooks] has finished.
func (s *Scope) AfterCommit(hook func()) {
	s.mu.Lock()
	finished := s.finished
	if !finished {
		s.hooks = append(s.hooks, hook)
	}
	s.mu.Unlock()
	if finished {
		hook()
	}
}

// RunHooks passes each registered function to call, once and in order, including those that are registered meanwhile.
// Call it after the commit. A panic propagates once the remaining functions have run.
func (s *Scope) RunHooks(call func(hook func())) {
	returned := false
	defer func() {
		if !returned {
			s.RunHooks(call)
		}
	}()
	for hook, ok := s.nextHook(); ok; hook, ok = s.nextHook() {
		call(hook)
	}
	returned = true
}

func (s *Scope) nextHook() (hook func(), ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.hooks) == 0 {
		s.hooks, s.finished = nil, true
		return nil, false
	}
	hook, s.hooks = s.hooks[0], s.hooks[1:]
	return hook, true
}
