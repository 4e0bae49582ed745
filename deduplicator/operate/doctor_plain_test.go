package operate_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestDoctorExpectsNoHeartbeatsOfPlainMiddlewares(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		const complaint = "no instance runs a handler"
		r.held(3, complaint, "", "doctor")

		router := r.routerOf("stock", watermill.NopLogger{})
		router.AddMiddleware(must(middleware.NewDeduplication(r.store, byID))(r))
		stopPlain := routers.Run(r, router)
		for _, found := range operate.Findings(r.Context(), r.store) {
			if found.Check == "instances" {
				r.Errorf("a correct service has the finding %+v", found)
			}
		}
		page := r.mount(0).page(200, "plain middlewares", "", nil)
		if strings.Contains(strings.ToLower(page), complaint) || !strings.Contains(page, "Nothing yet") {
			r.Errorf("the overview complains, or has an entry in its audit log:\n%s", page)
		}
		stopPlain()

		stop := r.runAs("stock", watermill.NopLogger{}) // The service moves to the plugin.
		stop()
		r.held(3, complaint, "", "doctor")
	})
}
