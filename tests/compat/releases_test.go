package compat_test

import (
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

func TestChangelogGivesTheTimeOfEachReleasesCommit(t *testing.T) {
	t.Parallel()
	var commits []string
	for _, release := range changelogReleases(t) {
		assert.Equal(t, timeOf(t, versionOf(t, release.commit)), release.time, "release %d", release.number)
		commits = append(commits, release.commit)
	}
	baseline.Each(t, func(t *testing.T, release baseline.Release) { assert.Contains(t, commits, string(release)) })
}

func TestRuleOfTheUpgradeNotesFindsTheReleaseOfAVersion(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, commit string
		want         int
	}{
		{"after a release", "93d3f852", 19},
		{"a release", "46c961b3", 18},
		{"between two older releases", "550e29c0", 11},
		{"just before a release, with the same time", "a0d6764c", 12},
		{"the first release", "08c0709", 1},
	} {
		assert.Equal(t, c.want, releaseOf(t, versionOf(t, c.commit)), c.name)
	}

	notes := manual.Read(t, "../../UPGRADING.md")
	example := regexp.MustCompile("`(v0\\.0\\.0-\\d+-…)` is from (.*), so it is release (\\d+)").FindStringSubmatch(notes)
	require.NotNil(t, example, "the page has no example")
	assert.Equal(t, timeOf(t, example[1]).Format(time.DateTime), example[2])
	assert.Equal(t, strconv.Itoa(releaseOf(t, example[1])), example[3])
}

// releaseOf follows "Finding your release" in UPGRADING.md. Like a user, it has only the version and the changelog.
func releaseOf(t *testing.T, version string) int {
	t.Helper()
	committed := timeOf(t, version)
	for _, release := range changelogReleases(t) {
		if release.time.Before(committed) || release.time.Equal(committed) && strings.Contains(version, "-"+release.commit) {
			return release.number
		}
	}
	return 0
}

// numberedRelease is a heading of the changelog.
type numberedRelease struct {
	number int
	time   time.Time
	commit string
}

var releaseHeading = regexp.MustCompile(`(?m)^## Release (\d+) \((.*) UTC, (\w+)\)$`)

// changelogReleases returns the newest release first.
func changelogReleases(t *testing.T) (releases []numberedRelease) {
	t.Helper()
	for _, heading := range releaseHeading.FindAllStringSubmatch(manual.Read(t, "../../CHANGELOG.md"), -1) {
		number, err := strconv.Atoi(heading[1])
		require.NoError(t, err)
		committed, err := time.Parse(time.DateTime, heading[2])
		require.NoError(t, err)
		releases = append(releases, numberedRelease{number: number, time: committed, commit: heading[3]})
	}
	require.NotEmpty(t, releases)
	return releases
}

// versionOf returns the pseudo-version that Go gives a commit of a module without tags.
func versionOf(t *testing.T, commit string) string {
	t.Helper()
	git := exec.CommandContext(t.Context(), "git", "log", "-1", "--no-show-signature", "--abbrev=12",
		"--date=format-local:%Y%m%d%H%M%S", "--format=format:v0.0.0-%cd-%h", commit, "--")
	git.Env = append(git.Environ(), "TZ=UTC")
	version, err := git.Output()
	require.NoError(t, err, "cannot read commit %s; in a shallow clone, run git fetch --unshallow", commit)
	return string(version)
}

func timeOf(t *testing.T, version string) time.Time {
	t.Helper()
	committed, err := time.Parse("20060102150405", strings.Split(version, "-")[1])
	require.NoError(t, err)
	return committed
}
