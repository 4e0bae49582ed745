// Package baseline gives tests the source of the last release, and of those whose stored data must still open.
package baseline

import (
	"archive/zip"
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Release is a released commit.
type Release string

// Last is release 24. Programs that follow its manual must work after the upgrade's steps, and it must run beside
// today's code.
const Last Release = "e131763a"

// Release23 is the last release of format 5. What it has left in tables and poison queues must still be continued.
const Release23 Release = "9bf53d3a"

// The first release of each format of stored data, which must still open. Format 1 is imported: see
// tests/compat/legacy.
const (
	Format2 Release = "6722ff1"
	Format3 Release = "f711f4e"
	Format4 Release = "e8b984e"
	Format5 Release = "f7e8cf0"
	Format6 Release = "e131763a"
)

// Checkout extracts the release into a temporary directory, which the test may change.
func (r Release) Checkout(t testing.TB) (dir string) {
	t.Helper()
	dir = t.TempDir()
	r.extract(t, dir)
	return dir
}

// SharedCheckout returns the release's directory in the user's cache, which no test may change. Go compiles the same
// source again for each directory that it is in, so suites that build here share that work.
func (r Release) SharedCheckout(t testing.TB) (dir string) {
	t.Helper()
	cache, err := os.UserCacheDir()
	require.NoError(t, err)
	commit := bytes.TrimSpace(r.git(t, "rev-parse"))
	dir = filepath.Join(cache, "watermill-idempotent", "releases", string(commit))
	if _, err := os.Stat(dir); err == nil {
		return dir
	}
	// Other test processes must never see half a checkout. If one of them finishes first, the rename fails.
	partial := dir + "." + rand.Text()
	defer func() { require.NoError(t, os.RemoveAll(partial)) }()
	r.extract(t, partial)
	if err := os.Rename(partial, dir); !errors.Is(err, os.ErrExist) {
		require.NoError(t, err)
	}
	return dir
}

func (r Release) extract(t testing.TB, dir string) {
	t.Helper()
	archive := r.git(t, "archive", "--format=zip", "-0")
	files, err := zip.NewReader(bytes.NewReader(archive), int64(len(archive)))
	require.NoError(t, err)
	require.NoError(t, os.CopyFS(dir, files))
}

// git runs git with the release as its last argument. It needs a clone with the full history.
func (r Release) git(t testing.TB, args ...string) []byte {
	t.Helper()
	git := exec.CommandContext(t.Context(), "git", append(args, string(r))...)
	git.Dir = CurrentRoot(t)
	output, err := git.Output()
	require.NoError(t, err, "cannot read commit %s; in a shallow clone, run git fetch --unshallow", r)
	return output
}

// Module is the path of the library's module.
const Module = "github.com/watermillidempotent/watermill-idempotent"

// CurrentRoot returns the directory of the library under test.
func CurrentRoot(t testing.TB) string {
	t.Helper()
	return strings.TrimSpace(Go(t, ".", "list", "-m", "-f", "{{.Dir}}", Module))
}

// Go runs the go command in dir and returns its standard output. It ends the test if the command fails.
func Go(t testing.TB, dir string, args ...string) string {
	t.Helper()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	cmd.Env = append(cmd.Environ(), "GOWORK=auto") // An inherited workspace would mix the two versions.
	output, err := cmd.Output()
	require.NoError(t, err, "go %s\n%s", strings.Join(args, " "), &stderr)
	return string(output)
}
