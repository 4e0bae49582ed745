package compat_test

import (
	"log"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// Go compiles the same source again for each directory that it is in. So the tests share one directory per release.
var (
	sourcesDir string
	sourcesMu  sync.Mutex
	sources    = map[baseline.Release]string{}
)

func TestMain(m *testing.M) {
	var err error
	if sourcesDir, err = os.MkdirTemp("", "releases"); err != nil {
		log.Fatal(err)
	}
	m.Run()
	if err := os.RemoveAll(sourcesDir); err != nil {
		log.Fatal(err)
	}
}

// sharedSource returns the directory of a release. A test may put its own programs there, but must not change the
// library.
func sharedSource(t *testing.T, release baseline.Release) string {
	t.Helper()
	sourcesMu.Lock()
	defer sourcesMu.Unlock()
	if sources[release] == "" {
		dir := filepath.Join(sourcesDir, string(release))
		replaceDir(t, dir, release.Checkout(t))
		sources[release] = dir
	}
	return sources[release]
}

// replaceDir makes dir a copy of original.
func replaceDir(t *testing.T, dir, original string) {
	t.Helper()
	require.NoError(t, os.RemoveAll(dir))
	require.NoError(t, os.CopyFS(dir, os.DirFS(original)))
}

var compilerMu sync.Mutex

// runCompiler runs a go command that compiles. These commands take turns: together they would each compile the same
// dependencies, and starve the tests that wait with a timeout.
func runCompiler(t *testing.T, dir string, args ...string) string {
	t.Helper()
	compilerMu.Lock()
	defer compilerMu.Unlock()
	return baseline.Go(t, dir, args...)
}

// buildProgram builds a program in a release's directory. It runs only briefly, so the release is not optimized.
func buildProgram(t *testing.T, source string, args ...string) {
	t.Helper()
	build := []string{"build", "-gcflags=" + baseline.Module + "/...=-dwarf=false -N -l", "-ldflags=-s"}
	runCompiler(t, source, append(build, args...)...)
}
