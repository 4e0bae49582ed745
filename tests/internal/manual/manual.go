// Package manual compiles Go blocks of the manual into a test's program, so that tests run what readers copy.
//
// The program declares the names that the blocks take for granted, a variable job with the fields Topic and BrokerURL,
// and a map steps, which gets a function for each excerpt.
package manual

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"fmt"
	doccomment "go/doc/comment"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// Excerpt is a Go block of the manual, which becomes a step of a program.
type Excerpt struct {
	Name   string
	Page   string // relative to docs
	Marker string // selects the page's first block that has this text
	Part   string // a regular expression for the part to take, if not the whole block

	Edits []Edit // what the text around the block tells the reader to change
	Then  string // statements that hand the block's results to the program
}

// Edit is a change to an excerpt.
type Edit struct{ pattern, replacement string }

// Replace replaces the matches of a regular expression, which must have some.
func Replace(pattern, replacement string) Edit { return Edit{pattern, replacement} }

// Edited returns the excerpt under another name, with further edits.
func (e Excerpt) Edited(name string, edits ...Edit) Excerpt {
	e.Name, e.Edits = name, slices.Concat(e.Edits, edits)
	return e
}

// ownNames puts the test's addresses in place of the manual's. Topics and consumer groups get a new name, so that a
// shared Kafka is empty as far as the service can tell.
var ownNames = strings.NewReplacer(
	`"amqp://node1", "amqp://node2"`, "job.BrokerURL", `"amqp://node1"`, "job.BrokerURL",
	`"kafka-1:9092", "kafka-2:9092"`, "kafkaAddress()",
	`"orders"`, "job.Topic", `"sales"`, "job.Topic", `"deposits"`, "job.Topic",
	`"orders.poison"`, `job.Topic + ".poison"`, `"invoices"`, `job.Topic + ".invoices"`,
	`"orders.stock.poison"`, `job.Topic + ".stock.poison"`,
	`"shop"`, "job.Topic", `"billing"`, "job.Topic",
)

var (
	goBlock     = regexp.MustCompile("(?s)```go\n(.*?)```")
	declaration = regexp.MustCompile(`(?m)^(?:(?:func|type) .*\{\n(?s:.*?)^\}|(?:func|type) .*)$`)
	importLine  = regexp.MustCompile(`(?m)^\t(?:(\w+) )?"(?:.*/)?(\w+)"$`)
	comment     = regexp.MustCompile(`(?m)(^|\s)// .*`)
)

// Blocks returns the Go blocks of a Markdown file, or the code blocks of a Go file's package comment.
func Blocks(t *testing.T, page string) (code []string) {
	if filepath.Ext(page) == ".go" {
		return blocksOfPackageComment(t, page)
	}
	for _, match := range goBlock.FindAllStringSubmatch(Read(t, page), -1) {
		code = append(code, match[1])
	}
	return code
}

func blocksOfPackageComment(t *testing.T, path string) (code []string) {
	file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.PackageClauseOnly|parser.ParseComments)
	require.NoError(t, err)
	for _, block := range new(doccomment.Parser).Parse(file.Doc.Text()).Content {
		if sample, ok := block.(*doccomment.Code); ok {
			code = append(code, sample.Text)
		}
	}
	return code
}

// Read returns a file's text.
func Read(t *testing.T, path string) string {
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(content)
}

// Block returns the excerpt's whole block, as the manual of the checkout at root prints it. A file of the folder examples
// is one block.
func (e Excerpt) Block(t *testing.T, root string) string {
	if strings.HasPrefix(e.Page, "../examples/") {
		return Read(t, filepath.Join(root, "docs", e.Page))
	}
	all := Blocks(t, filepath.Join(root, "docs", e.Page))
	i := slices.IndexFunc(all, func(code string) bool { return strings.Contains(code, e.Marker) })
	require.GreaterOrEqual(t, i, 0, "%s has no Go block with %q: update setups_test.go", e.Page, e.Marker)
	return all[i]
}

// Source returns the excerpt's declarations, and one that adds its statements to the program's steps.
func (e Excerpt) Source(t *testing.T, root string) []string {
	code := regexp.MustCompile(cmp.Or(e.Part, "(?s).*")).FindString(e.Block(t, root))
	require.NotEmpty(t, code, "%s has no %s", e.Page, e.Part)
	for _, edit := range e.Edits {
		require.Regexp(t, edit.pattern, code, e.Page)
		code = regexp.MustCompile(edit.pattern).ReplaceAllString(code, edit.replacement)
	}
	code = ownNames.Replace(comment.ReplaceAllString(code, ""))
	step := fmt.Sprintf("func init() { steps[%q] = func() (err error) {\n%s\n%s\nreturn err } }",
		e.Name, declaration.ReplaceAllString(code, ""), e.Then)
	return append(declaration.FindAllString(code, -1), step)
}

// Build compiles a program against the checkout at root. The declarations are those of [Excerpt.Source]. Files has the
// text of the program's own files by their paths, which are relative to its package, tests/program.
func Build(t *testing.T, root string, declarations []string, files map[string]string) (binary string) {
	// The overlay makes the files a package of the module, without writing to the repository.
	dir, program, overlay := t.TempDir(), filepath.Join(root, "tests/program"), map[string]string{}
	write := func(name, text string) (path string) {
		path = filepath.Join(dir, strings.ReplaceAll(name, "/", "_"))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	code := strings.Join(slices.Compact(slices.Sorted(slices.Values(declarations))), "\n\n")
	overlay[program+"/manual.go"] = write("manual.go", importsOf(code)+code)
	for name, text := range files {
		overlay[filepath.Join(program, name)] = write(name, text)
	}
	encoded, err := json.Marshal(map[string]map[string]string{"Replace": overlay})
	require.NoError(t, err)
	binary = filepath.Join(dir, "program")
	baseline.Go(t, root, "build", "-overlay", write("overlay.json", string(encoded)), "-ldflags=-s", "-o", binary, program)
	return binary
}

//go:embed testdata/imports.go
var allImports string

// importsOf returns the beginning of a file for code.
func importsOf(code string) string {
	return importLine.ReplaceAllStringFunc(allImports, func(line string) string {
		match := importLine.FindStringSubmatch(line)
		if regexp.MustCompile(`\b` + cmp.Or(match[1], match[2]) + `\.[A-Z]`).MatchString(code) {
			return line
		}
		return ""
	})
}
