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

// sharedSource returns the directory of a release whose library is compiled. A test may put its own programs there, but
// must not change the library.
func sharedSource(t *testing.T, release baseline.Release) string {
	t.Helper()
	sourcesMu.Lock()
	defer sourcesMu.Unlock()
	if sources[release] == "" {
		dir := filepath.Join(sourcesDir, string(release))
		replaceDir(t, dir, release.Checkout(t))
		compile(t, dir, "./deduplicator/...", "./middleware/...", "./ordering/...")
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

// compile is go build without linking.
func compile(t *testing.T, dir string, patterns ...string) {
	t.Helper()
	baseline.Go(t, dir, append([]string{"list", "-export"}, patterns...)...)
}
