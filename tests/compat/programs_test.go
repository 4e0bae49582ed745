package compat_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

func TestBaselineProgramsCompile(t *testing.T) {
	t.Parallel()
	baseline.EachSelected(t, func(t *testing.T, release baseline.Release) {
		source := sharedSource(t, release)
		replaceDir(t, filepath.Join(source, "examples/storecaller"), "testdata/storecaller")
		checkWithOwnLibrary(t, source, "./examples/storecaller") // It is a valid program for the baseline.
		require.NoError(t, checkWithCurrentLibrary(t, source, "./examples/...", "./examples/querylayers/..."))
	})
}

func TestProgramThatCallsARemovedFunctionIsReported(t *testing.T) {
	t.Parallel()
	source := baseline.Latest(1)[0].Checkout(t)
	for name, code := range map[string]string{
		"ordering/removed.go":        `package ordering; func Removed() {}`,
		"examples/readme/removed.go": `package main; import "` + baseline.Module + `/ordering"; func init() { ordering.Removed() }`,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(source, name), []byte(code), 0o600))
	}
	checkWithOwnLibrary(t, source, "./examples/readme")
	require.ErrorContains(t, checkWithCurrentLibrary(t, source, "./examples/readme"), "undefined: ordering.Removed")
}

// checkWithCurrentLibrary returns the first type error that a release's examples have with today's library.
func checkWithCurrentLibrary(t *testing.T, source string, patterns ...string) error {
	t.Helper()
	// examples/orders injects faults with sqlhook, a test helper that is no part of the API, so it keeps the release's.
	isProgram := func(path string) bool {
		return strings.HasPrefix(path, baseline.Module+"/examples") || strings.HasSuffix(path, "/sqlhook")
	}
	_, err := typeCheck{source: source, isChecked: isProgram, against: baseline.CurrentRoot(t)}.run(t, patterns...)
	return err
}
