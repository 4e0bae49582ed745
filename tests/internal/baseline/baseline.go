// Package baseline gives tests the source of the releases that the module stays compatible with.
package baseline

import (
	"archive/zip"
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
)

// Release is a released commit.
type Release string

// Last is release 23. Programs that follow its manual must work after the upgrade's steps, and it must run beside
// today's code.
const Last Release = "9bf53d3a"

// The first release of each format of stored data, which must still open. Format 1 is imported: see
// tests/compat/legacy.
const (
	Format2 Release = "6722ff1"
	Format3 Release = "f711f4e"
	Format4 Release = "e8b984e"
	Format5 Release = "f7e8cf0"
)

// The later releases store format 5 too.
const (
	Commit51db3e4 Release = "51db3e4"
	Commit31e430e Release = "31e430e"
	Commit3d541e2 Release = "3d541e2"
	Commit25ff907 Release = "25ff907"
	CommitFf556d3 Release = "ff556d3"
	CommitFf6a661 Release = "ff6a661d"
	CommitF72175e Release = "f72175ec"
	Commit44a8dc1 Release = "44a8dc11"
	CommitA427951 Release = "a4279517"
	Commit77c5640 Release = "77c56409"
	CommitFdfb604 Release = "fdfb6047"
	Commit8a4e8f7 Release = "8a4e8f7c"
	Commit46c961b Release = "46c961b3"
	Commit7f1f21c Release = "7f1f21cc"
	CommitC5208fb Release = "c5208fba"
	Commit2fe3179 Release = "2fe31791"
	Commit37cc194 Release = "37cc1940"
)

var releases = []Release{
	Format2, Format3, Format4, Format5,
	Commit51db3e4, Commit31e430e, Commit3d541e2, Commit25ff907, CommitFf556d3, CommitFf6a661, CommitF72175e,
	Commit44a8dc1, CommitA427951, Commit77c5640, CommitFdfb604, Commit8a4e8f7, Commit46c961b, Commit7f1f21c,
	CommitC5208fb, Commit2fe3179, Commit37cc194, Last,
}

// AtLeast reports whether r is the other release or a later one.
func (r Release) AtLeast(other Release) bool {
	return slices.Index(releases, r) >= slices.Index(releases, other)
}

// Latest returns the last n releases, the oldest first.
func Latest(n int) []Release { return slices.Clone(releases[len(releases)-n:]) }

// Each runs test as a parallel subtest for every release.
func Each(t *testing.T, test func(t *testing.T, release Release)) {
	for _, release := range releases {
		t.Run(string(release), func(t *testing.T) {
			t.Parallel()
			test(t, release)
		})
	}
}

// EachSelected is [Each] for tests that must build a release, which takes long. Only the long form takes every release.
// The short form takes the first release of each format, and the last two releases.
func EachSelected(t *testing.T, test func(t *testing.T, release Release)) {
	short := append(Latest(2), Format2, Format3, Format4, Format5)
	Each(t, func(t *testing.T, release Release) {
		if !need.Long() && !slices.Contains(short, release) {
			t.Skip("only the long form takes this release: set TEST_LONG=1")
		}
		test(t, release)
	})
}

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
	commit := bytes.TrimSpace(r.git(t, "rev-parse")) // A suite's variable can also name a branch, which moves.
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
