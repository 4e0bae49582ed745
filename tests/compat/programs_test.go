package compat_test

import (
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestBaselineProgramsCompile(t *testing.T) {
	t.Parallel()
	// The releases take turns in one directory, so that today's library is compiled once.
	dir := t.TempDir()
	var turn sync.Mutex
	baseline.Each(t, func(t *testing.T, release baseline.Release) {
		source := sharedSource(t, release)
		replaceDir(t, filepath.Join(source, "examples/storecaller"), "testdata/storecaller")
		compile(t, source, "./examples/storecaller") // It is a valid program for the baseline.

		turn.Lock()
		defer turn.Unlock()
		compileAgainstCurrent(t, release, dir)
	})
}

func compileAgainstCurrent(t *testing.T, release baseline.Release, dir string) {
	current := baseline.CurrentRoot(t)
	replaceDir(t, dir, release.Checkout(t))
	replaceDir(t, filepath.Join(dir, "examples/storecaller"), "testdata/storecaller")

	// Put today's library under the baseline's examples. examples/orders injects faults with a test helper that is no
	// part of the API, so it keeps the baseline's.
	helper, kept := filepath.Join(dir, "internal/testutil/sqlhook"), filepath.Join(dir, "sqlhook")
	if release == baseline.Format2 {
		helper = filepath.Join(dir, "internal/sqlhook")
	}
	require.NoError(t, os.Rename(helper, kept))
	for _, name := range []string{"deduplicator", "internal", "middleware", "ordering"} {
		replaceDir(t, filepath.Join(dir, name), filepath.Join(current, name))
	}
	require.NoError(t, os.RemoveAll(helper))
	require.NoError(t, os.Rename(kept, helper))
	for _, name := range []string{"go.mod", "go.sum", "go.work.sum", "tests/go.mod", "tests/go.sum"} {
		content, err := os.ReadFile(filepath.Join(current, name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	compile(t, dir, "./examples/...", "./examples/querylayers/...")
}
