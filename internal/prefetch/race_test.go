//go:build race

package prefetch_test

import (
	"runtime"
	"testing"
)

// Go 1.26 runs all timers of a synctest bubble in one context of the race detector, and crashes if two threads run such
// timers at once: https://go.dev/issue/78156. One thread avoids that, and the detector still finds unordered accesses.
// Without the detector, these tests use all processors.
func TestMain(m *testing.M) {
	runtime.GOMAXPROCS(1)
	m.Run()
}
