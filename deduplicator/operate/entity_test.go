package operate_test

import (
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestEntityShowsTheErrorOfEachSkippedEvent(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.run(middleware.KeepOrder(byOrder))
		for i, key := range []string{"first", "second"} {
			r.broken.Store(key, errBug)
			r.publish("a", i+1, key)
			r.act(operate.Skip, 1, key)
		}
		steps, err := operate.Entity(r.Context(), r.store, "a")
		if err != nil || len(steps) != 2 {
			r.Fatalf("the steps are %+v, want two; error %v", steps, err)
		}
		for _, step := range steps {
			if !strings.Contains(step.Error, errBug.Error()) {
				r.Errorf("the %s event shows the error %q, want %q", step.Key, step.Error, errBug)
			}
		}
	})
}
