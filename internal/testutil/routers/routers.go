// Package routers runs Watermill routers in tests.
package routers

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// patience is for what must happen.
const patience = 30 * time.Second

// Router is a message.Router, or what runs like one.
type Router interface {
	Run(ctx context.Context) error
	Running() chan struct{}
	Close() error
}

// Run runs router and returns when it does. Stop closes it, and so does the end of t. In virtual time, the end of t
// cancels its context instead, so the router needs a handler, and all its subscriptions must end with that context.
func Run(t testing.TB, router Router) (stop func()) {
	t.Helper()
	done := make(chan error, 1)
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	go func() { done <- router.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		defer cancel()
		if isTestOver := t.Failed() || t.Context().Err() != nil; isTestOver && wait.IsVirtual() {
			// During Close, a handler that has stopped waits for the Router's mutex, which halts virtual time. Another
			// handler would then wait for ever, for an ack or for SQLite's write lock. So the context stops them first.
			began := time.Now()
			cancel()
			select {
			case err := <-done:
				done <- err
			case <-time.After(wait.Limit()):
			}
			if waited := time.Since(began); waited >= patience { // A Router that closes itself only logs its timeout.
				t.Errorf("waited %v for the router to stop", waited)
			}
		}
		err := router.Close()
		select {
		case errOfRun := <-done:
			err = errors.Join(err, errOfRun)
		case <-time.After(wait.Limit()):
			// Any goroutine may call stop, so it must not end the test.
			t.Errorf("timed out after %v waiting for the closed router's Run to return", wait.Limit())
		}
		if err != nil {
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
