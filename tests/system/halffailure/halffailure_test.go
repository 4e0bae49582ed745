// Package halffailure_test runs two instances of a service on real servers while a dependency is slow or half failed.
// See README.md.
package halffailure_test

import (
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

// TEST_LONG=1 runs the whole covering array instead of the short selection.
func TestHalfFailure(t *testing.T) {
	t.Parallel()
	cases := shortSelection
	if need.Long() {
		cases = allCases()
	}
	for _, c := range cases {
		t.Run(c.String(), func(t *testing.T) {
			t.Parallel()
			s := newService(t, c)
			s.sendUntilBothInstancesWork()
			s.requireSharedTransaction()
			s.requireParallelEntities()
			faults[c.fault()](s)
			s.sendUntilBothInstancesWork()
			s.drainAndCheck()
		})
	}
}
