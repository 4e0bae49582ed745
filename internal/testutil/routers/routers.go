// Package routers runs Watermill routers in tests.
package routers

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"
)

// patience is for what must happen.
const patience = 30 * time.Second

// Router is a message.Router, or what runs like one.
type Router interface {
	Run(ctx context.Context) error
	Running() chan struct{}
	Close() error
}

// Run runs router and returns when it does. Stop closes it, and so does the end of t.
func Run(t testing.TB, router Router) (stop func()) {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- router.Run(context.WithoutCancel(t.Context())) }()
	stop = sync.OnceFunc(func() {
		if err := errors.Join(router.Close(), <-done); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(stop)
	select {
	case <-router.Running():
	case err := <-done:
		done <- err
		t.Fatalf("the router does not start: %v", err)
	case <-time.After(patience):
		t.Fatal("the router does not start")
	}
	return stop
}
