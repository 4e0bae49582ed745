package sqlshard

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
)

// minSilence is how long a [watchdog] waits for the database at first.
const minSilence = 30 * time.Second

var errSilence = errors.New("the database has not responded")

// watchdog interrupts a recurring step whose connection has frozen. A fixed timeout would also interrupt a step that is
// merely slow, and would do so each time. So the watchdog limits only the wait for the next response, and allows twice
// the longest wait of the previous run. The zero value is ready to use. It is not safe for concurrent use.
type watchdog struct {
	longestWait time.Duration // of the previous run
}

// run calls step, which calls progress after each response that shows that its connection works. If the database stays
// silent for too long, run ends the context of step, and returns errSilence.
func (w *watchdog) run(ctx context.Context, step func(ctx context.Context, progress func()) error) error {
	limit := max(minSilence, 2*w.longestWait)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(limit, func() { cancel(errSilence) })
	defer timer.Stop()

	w.longestWait = 0
	waitingSince := time.Now()
	progress := func() {
		now := time.Now()
		w.longestWait, waitingSince = max(w.longestWait, now.Sub(waitingSince)), now
		timer.Reset(limit)
	}
	err := step(ctx, progress)
	progress()
	if err != nil && errors.Is(context.Cause(ctx), errSilence) {
		return fmt.Errorf("%w for %v", errSilence, limit.Round(time.Second))
	}
	return err
}

var errHang = errors.New("a statement hangs although it was cancelled; lib/pq cannot interrupt a statement on a frozen " +
	"connection, so restart this instance, and use pgx as the driver")

// reportHang logs for as long as a step keeps running after its context has ended. The step cannot report that itself,
// because the driver blocks it. The caller must call returned when the step has returned.
func (r *reader) reportHang(step context.Context) (returned func()) {
	running, finish := context.WithCancel(context.WithoutCancel(step))
	unwatch := context.AfterFunc(step, func() {
		for async.Pause(running, connectTimeout) {
			r.log(errHang)
		}
	})
	return func() {
		unwatch()
		finish()
	}
}
