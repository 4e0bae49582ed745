// Package compat_test checks that programs and data of earlier versions keep working. Run it with make compat.
package compat_test

import (
	"go/types"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/exp/apidiff"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestAPIHasNoIncompatibleChange(t *testing.T) {
	t.Parallel()
	current := publicPackages(t, baseline.CurrentRoot(t))
	baseline.Each(t, func(t *testing.T, release baseline.Release) {
		requireCompatible(t, publicPackages(t, release.SharedCheckout(t)), current)
	})
}

func requireCompatible(t *testing.T, released, current map[string]*types.Package) {
	reachable := newTypeComparison()
	for path, before := range released {
		after := current[path]
		require.NotNil(t, after, "package %s was removed", path)
		for _, change := range apidiff.Changes(before, after).Changes {
			if !change.Compatible {
				t.Errorf("%s: %s", path, change.Message)
			}
		}
		reachable.comparePackages(before, after)
	}
	require.Empty(t, reachable.problems)
	require.Contains(t, reachable.successors, baseline.Module+"/internal/core.Held", "Store's methods were not followed")
}

func publicPackages(t *testing.T, root string) map[string]*types.Package {
	t.Helper()
	public := map[string]*types.Package{}
	for _, p := range checkWithOwnLibrary(t, root, "./deduplicator/...", "./middleware/...", "./ordering/...") {
		if p.Name() != "main" && !isInternal(p) {
			public[p.Path()] = p
		}
	}
	return public
}

func isOurs(p *types.Package) bool { return p != nil && strings.HasPrefix(p.Path(), baseline.Module) }
func isInternal(p *types.Package) bool {
	return isOurs(p) && strings.Contains(p.Path()+"/", "/internal/")
}
