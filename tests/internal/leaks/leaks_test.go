package leaks

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGoroutineThatEndsAtItsNextPollIsNoLeak(t *testing.T) { //nolint:paralleltest // It sees all goroutines.
	go time.Sleep(1500 * time.Millisecond)
	require.NoError(t, find(patience))
}

func TestGoroutineThatRemainsIsNamed(t *testing.T) { //nolint:paralleltest // It sees all goroutines.
	go waitFor(t.Context().Done())
	require.ErrorContains(t, find(time.Second), "leaks.waitFor")
}

func waitFor(done <-chan struct{}) { <-done }
