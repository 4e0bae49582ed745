package compat_test

import (
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/upgrade"
)

// supersededTests are the release's tests that cannot pass after the upgrade, each with the reason.
var supersededTests = map[string]string{
	"TestTimeouts": keepsAHandlerWaiting,
	"TestTimeoutThatIsMovedAfterItHasLeftTakesEffectAtItsNewTime": keepsAHandlerWaiting,
}

const keepsAHandlerWaiting = "it expects a handler to keep its place in the queue for a row for over five seconds"

// The examples keep their own tests, and the pages that those read.
func TestLastReleasesExamplesPassAfterTheUpgradeSteps(t *testing.T) {
	t.Parallel()
	root := baseline.Last.Checkout(t)
	replaceLibrary(t, root)
	for _, step := range upgrade.Steps {
		require.Positive(t, applyToFolder(t, step, root, "examples"), "no example needs the step %q", step.Name)
	}

	examples := []string{"./examples/...", "./examples/querylayers/..."}
	runCompiler(t, root, append([]string{"list", "-export", "-test"}, examples...)...)
	args := []string{"test", "-vet=off", "-ldflags=-s", "-parallel=4", "-timeout=20m"}
	if len(supersededTests) > 0 {
		args = append(args, "-skip", strings.Join(slices.Sorted(maps.Keys(supersededTests)), "$|")+"$")
	}
	tests := exec.CommandContext(t.Context(), "go", append(args, examples...)...)
	tests.Dir, tests.Env = root, append(os.Environ(), "GOWORK=auto")
	output, err := tests.CombinedOutput()
	require.NoError(t, err, "%s", output)
}

// replaceLibrary puts today's library into a release's checkout. The release keeps its package testdb, because its
// tests rely on the settings of those DSNs.
func replaceLibrary(t *testing.T, root string) {
	t.Helper()
	current := baseline.CurrentRoot(t)
	for _, folder := range []string{"deduplicator", "internal", "middleware", "ordering"} {
		replaceDir(t, filepath.Join(root, folder), filepath.Join(current, folder))
	}
	const testDatabases = "internal/testutil/testdb"
	replaceDir(t, filepath.Join(root, testDatabases), filepath.Join(baseline.Last.SharedCheckout(t), testDatabases))
	for _, file := range []string{"go.mod", "go.sum", "go.work"} { // A workspace needs the Go version of its modules.
		require.NoError(t, os.WriteFile(filepath.Join(root, file), []byte(manual.Read(t, filepath.Join(current, file))), 0o600))
	}
}

// applyToFolder returns the number of Go files that the step has changed.
func applyToFolder(t *testing.T, step upgrade.Step, root, folder string) (changed int) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(filepath.Join(root, folder), func(path string, _ os.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".go" {
			return err
		}
		before := manual.Read(t, path)
		after := step.Apply(filepath.ToSlash(strings.TrimPrefix(path, root+string(filepath.Separator))), before)
		if after == before {
			return nil
		}
		changed++
		return os.WriteFile(path, []byte(after), 0o600)
	}))
	return changed
}
