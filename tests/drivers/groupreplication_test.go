package drivers_test

import (
	"os"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestClusterSealOnGroupReplication(t *testing.T) {
	if os.Getenv("TEST_CLUSTER") == "" {
		t.Skip("make test-cluster runs it")
	}
	for _, mode := range []services.GroupMode{services.SinglePrimary, services.MultiPrimary} {
		t.Run(string(mode), func(t *testing.T) {
			group := services.NewGroup(t, mode, 1)
			endTransactionEachWayAndWantSeal(t, openStore(t, group.Open(t, 0, "")), group.Open(t, 0, ""), complete)
		})
	}
}
