package meta_test

import (
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	secondLevelHeading = regexp.MustCompile(`(?m)^## .*$`)
	releaseHeading     = regexp.MustCompile(`(?m)^## Release (\d+) \((\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC, ([0-9a-f]{7,})\)$`)
)

// tests/compat compares the headings with the git history.
func TestChangelogNumbersItsReleasesInTheOrderOfTime(t *testing.T) {
	t.Parallel()
	changelog := read(t, "CHANGELOG.md")
	headings, newest := secondLevelHeading.FindAllString(changelog, -1), len(releaseHeading.FindAllString(changelog, -1))
	require.Positive(t, newest)
	if headings[0] == fmt.Sprint("## Since release ", newest) {
		headings = headings[1:]
	}
	var times []string
	for i, line := range headings {
		match := releaseHeading.FindStringSubmatch(line)
		require.NotNil(t, match, "%q has neither form of CONTRIBUTING.md, \"Naming a release\"", line)
		assert.Equal(t, fmt.Sprint(newest-i), match[1], line)
		times = append(times, match[2])
	}
	slices.Reverse(times)
	assert.IsIncreasing(t, times)
}

// A reader can tell whether release 12 is older than theirs, but cannot tell that of a commit.
func TestPagesNameReleasesByNumber(t *testing.T) {
	t.Parallel()
	allowed := map[string]*regexp.Regexp{
		"CHANGELOG.md":                     releaseHeading,
		"docs/operations/importing.md":     regexp.MustCompile(`\(commit 08c0709\)`), // as released errors say
		"docs/operations/upgrade-notes.md": htmlAnchor,                               // invisible, for released links
	}
	pages := 0
	eachFile(t, ".", []string{".md"}, func(path, text string) {
		pages++
		page, err := filepath.Rel(root, path)
		require.NoError(t, err)
		if place := allowed[filepath.ToSlash(page)]; place != nil {
			text = place.ReplaceAllString(text, "")
		}
		assert.Empty(t, commitIDs(text), "%s must name releases by their numbers", page)
	})
	require.Greater(t, pages, len(allowed))
}

func TestCommitIDIsToldFromNumbersAndWords(t *testing.T) {
	t.Parallel()
	for text, want := range map[string][]string{
		"from 3d541e2 to `8a4e8f7c`.":               {"3d541e2", "8a4e8f7c"},
		"[notes](#from-ff556d3-or-earlier)":         {"ff556d3"},
		"v0.0.0-20270102091045-46c961b3a0d6":        {"46c961b3a0d6"},
		"version + 1000000, defaced, in release 12": nil,
		"go get " + libraryModule + "middleware":    nil,
	} {
		assert.Equal(t, want, commitIDs(text), text)
	}
}

var hexWord = regexp.MustCompile(`\b[0-9a-f]{7,40}\b`)

// commitIDs returns the hexadecimal words that have both a digit and a letter. The module's owner is no commit.
func commitIDs(text string) (ids []string) {
	owner := strings.Split(libraryModule, "/")[1]
	for _, word := range hexWord.FindAllString(strings.ReplaceAll(text, owner, ""), -1) {
		if strings.ContainsAny(word, "0123456789") && strings.ContainsAny(word, "abcdef") {
			ids = append(ids, word)
		}
	}
	return ids
}
