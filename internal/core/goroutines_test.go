package core

import (
	"testing"
	"testing/synctest"
)

// synctest fails the test if a goroutine is left at its end.
func TestGoroutinesAreReusedWhileBusyAndThenEnd(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var pool goroutinePool
		hanging, calls := make(chan struct{}), 0
		pool.start(func() { <-hanging })
		for range 10 {
			pool.start(func() { calls++ })
			synctest.Wait()
		}
		if calls != 10 || len(pool.idle) != 1 {
			t.Errorf("%d calls left %d idle goroutines, want 10 and 1", calls, len(pool.idle))
		}
		close(hanging)
		synctest.Wait()

		pool.start(func() { calls++ })
		synctest.Wait()
		if calls != 11 || len(pool.idle) != 0 {
			t.Errorf("%d calls left %d idle goroutines, want 11 and 0", calls, len(pool.idle))
		}
	})
}
