package compat_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestBaselineProgramsCompile(t *testing.T) {
	t.Parallel()
	baseline.Each(t, compileAgainstCurrent)
}

func compileAgainstCurrent(t *testing.T, release baseline.Release) {
	dir, current := release.Checkout(t), baseline.CurrentRoot(t)
	require.NoError(t, os.CopyFS(filepath.Join(dir, "examples/storecaller"), os.DirFS("testdata/storecaller")))
	compile := func(patterns ...string) {
		baseline.Go(t, dir, append([]string{"list", "-export"}, patterns...)...) // As go build, without linking.
	}
	compile("./examples/storecaller") // It is a valid program for the baseline.

	// Put today's library under the baseline's examples. examples/orders injects faults with a test helper that is no
	// part of the API, so it keeps the baseline's.
	helper, kept := filepath.Join(dir, "internal/testutil/sqlhook"), filepath.Join(dir, "sqlhook")
	if release == baseline.Format2 {
		helper = filepath.Join(dir, "internal/sqlhook")
	}
	require.NoError(t, os.Rename(helper, kept))
	for _, name := range []string{"deduplicator", "internal", "middleware", "ordering"} {
		require.NoError(t, os.RemoveAll(filepath.Join(dir, name)))
		require.NoError(t, os.CopyFS(filepath.Join(dir, name), os.DirFS(filepath.Join(current, name))))
	}
	require.NoError(t, os.RemoveAll(helper))
	require.NoError(t, os.Rename(kept, helper))
	for _, name := range []string{"go.mod", "go.sum", "go.work.sum", "tests/go.mod", "tests/go.sum"} {
		content, err := os.ReadFile(filepath.Join(current, name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	compile("./examples/...", "./examples/querylayers/...")
}
