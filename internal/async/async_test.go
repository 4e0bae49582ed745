package async_test

import (
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

func TestJitterSpreadsFromHalfToOneAndAHalf(t *testing.T) {
	t.Parallel()
	least, most := time.Hour, time.Duration(0)
	for range 1000 {
		d := async.Jitter(time.Second)
		least, most = min(least, d), max(most, d)
	}
	if least < 500*time.Millisecond || least > 600*time.Millisecond || most < 1400*time.Millisecond || most >= 1500*time.Millisecond {
		t.Errorf("from %v to %v", least, most)
	}
}
