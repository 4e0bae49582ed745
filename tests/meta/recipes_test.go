package meta_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

var (
	// sourceComment stands on the line before a Go block, and names the block's source by its path in the repository.
	sourceComment = regexp.MustCompile("<!-- from (\\S+) -->\n *```go\n$")

	// needsSource matches code that touches keys, transactions or timers. A mistake in such code loses data.
	needsSource = regexp.MustCompile(strings.Join([]string{
		`deduplicator\.(From|FirstOf|Normalize|TimeFrom|Retention|ForgetEntity)`, `VersionFrom`, `Fingerprint`, `event_id`,
		`Tx\b`, `\btx\b`, `InTransaction`, `Isolation`, `Alone\(`, `[oO]utbox[.(]`, `ledger\.`, `handlertest\.`, `\.Clean\(`,
		`delay\.`, `CancelScheduled`,
	}, "|"))
)

// Users copy the manual's code, so it must have run, and not merely compile. Such a block names its source:
//
//	<!-- from examples/recipes/timers.go -->
//
// Each paragraph of the block must then be consecutive lines of that file, apart from white space. A block with a
// package clause must be the whole file.
func TestRecipesAreExcerptsOfTestedCode(t *testing.T) {
	t.Parallel()
	excerpts := 0
	for page, text := range documents(t) {
		for _, block := range goBlocks(text) {
			var err error
			switch isManual := page == "README.md" || strings.HasPrefix(page, "docs/"); {
			case block.source != "":
				excerpts++
				err = errors.Join(checkExcerpt(block.code, read(t, block.source)), checkTested(t, block.source))
			case isManual && needsSource.MatchString(block.code):
				err = fmt.Errorf("the block has %q, so it must be an excerpt of tested code, as in examples/recipes: "+
					"put <!-- from FILE --> on the line before it", needsSource.FindString(block.code))
			}
			if err != nil {
				t.Errorf("%s:%d: %v", page, block.line, err)
			}
		}
	}
	require.Positive(t, excerpts)
}

// The comment of package producer is that feature's guide, so its samples must have run too.
func TestSamplesOfPackageProducerAreExcerptsOfTestedCode(t *testing.T) {
	t.Parallel()
	samples := manual.Blocks(t, path.Join(root, "ordering/producer/doc.go"))
	require.NotEmpty(t, samples)
	for _, code := range samples {
		require.NoError(t, checkExcerpt(code, read(t, "examples/recipes/ordering.go")))
	}
}

func TestExcerptThatDiffersFromItsSourceIsRecognized(t *testing.T) {
	t.Parallel()
	const source = "package p\n\nfunc f() {\n\tlock()   // first\n\tcheck()\n\twrite()\n}\n"
	for code, isExcerpt := range map[string]bool{
		"lock() // first\ncheck()\n":     true,
		"lock() // first\n\nwrite()\n":   true,
		source:                           true,
		"lock() // first\nwrite()\n":     false,
		"lock()\n":                       false,
		"heck()\n":                       false,
		"package p\n\nfunc f() {\n\n}\n": false,
	} {
		require.Equal(t, isExcerpt, checkExcerpt(code, source) == nil, code)
	}
}

// codeBlock is a Go block of a page.
type codeBlock struct {
	code   string
	line   int    // of its first line of code
	source string // the file of which it is an excerpt, or ""
}

func goBlocks(page string) []codeBlock {
	var blocks []codeBlock
	for _, match := range goBlock.FindAllStringSubmatchIndex(page, -1) {
		before := page[:match[2]]
		block := codeBlock{code: page[match[2]:match[3]], line: 1 + strings.Count(before, "\n")}
		if comment := sourceComment.FindStringSubmatch(before); comment != nil {
			block.source = comment[1]
		}
		blocks = append(blocks, block)
	}
	return blocks
}

var packageClause = regexp.MustCompile(`(?m)^package \w+$`)

func checkExcerpt(code, source string) error {
	code, source = withoutSpacing(code), withoutSpacing(source)
	if packageClause.MatchString(code) && code != source {
		return errors.New("the program differs from its source file")
	}
	for paragraph := range strings.SplitSeq(code, "\n\n") {
		if !strings.Contains("\n"+source+"\n", "\n"+paragraph+"\n") {
			return fmt.Errorf("its source file does not have these lines:\n%s", paragraph)
		}
	}
	return nil
}

// withoutSpacing removes indentation and the alignment of comments, which differ between a function and its excerpt.
func withoutSpacing(code string) string {
	var lines []string
	for line := range strings.Lines(strings.TrimSpace(code)) {
		lines = append(lines, strings.Join(strings.Fields(line), " "))
	}
	return strings.Join(lines, "\n")
}

// checkTested accepts a file whose package has tests, and a program that the tests of its parent folder start by name.
func checkTested(t *testing.T, source string) error {
	t.Helper()
	testsIn := func(folder string) []string {
		files, err := fs.Glob(os.DirFS(root), folder+"/*_test.go")
		require.NoError(t, err)
		return files
	}
	folder := path.Dir(source)
	if len(testsIn(folder)) > 0 {
		return nil
	}
	for _, file := range testsIn(path.Dir(folder)) {
		if strings.Contains(read(t, file), `"`+path.Base(folder)+`"`) {
			return nil
		}
	}
	return fmt.Errorf("no test runs %s", source)
}
