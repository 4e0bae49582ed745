package operate_test

import (
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

func TestRestIsShownAndCanBeEnded(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.join(r.store, "stock", "orders")
		engine, v := core.EngineOf(r.store), r.mount(operate.Act)
		noError(r, engine.Rest(r.Context(), "stock", time.Minute, "an earlier error"))
		noError(r, engine.Rest(r.Context(), "stock", time.Hour, "429 "+hostile))
		noError(r, engine.Rest(r.Context(), "stock", time.Second, "a shorter rest"))
		r.held(0, " UTC: 429", "")
		r.finds("paused", operate.Note, "stock rests until")
		if page := v.page(200, "Resting", "", nil); !strings.Contains(page, `value="resume"`) {
			r.Errorf("the rest cannot be ended:\n%s", page)
		}

		v.page(200, "Running", "do", url.Values{"do": {"resume"}, "handler": {"stock"}})
		r.awaitControls(core.Controls{Resumes: 1})
		noError(r, engine.Rest(r.Context(), "stock", time.Hour, "429"))
		r.held(0, "done: resumed stock", "", "resume", "--handler", "stock")
		r.held(0, "stock is not paused", "", "resume", "--handler", "stock")
	})
}
