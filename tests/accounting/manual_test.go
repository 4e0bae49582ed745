package accounting_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// excerpt is a Go block of the manual, which becomes a step of the service in testdata/service.
type excerpt struct {
	name   string
	page   string // relative to docs
	marker string // selects the page's first block that has this text
	part   string // a regular expression for the part to take, if the block is a whole program

	edits []edit // what the text around the block tells the reader to change
	then  string // statements that hand the block's results to the service
}

// edit replaces the matches of a regular expression, which must have some.
type edit struct{ pattern, replacement string }

// ownNames puts the test's addresses in place of the manual's. Topics and consumer groups get a new name, so that a
// shared Kafka is empty as far as the service can tell.
var ownNames = strings.NewReplacer(
	`"amqp://node1", "amqp://node2"`, "job.BrokerURL", `"amqp://node1"`, "job.BrokerURL",
	`"kafka-1:9092", "kafka-2:9092"`, "kafkaAddress()",
	`"orders"`, "job.Topic", `"sales"`, "job.Topic", `"deposits"`, "job.Topic",
	`"orders.poison"`, `job.Topic + ".poison"`, `"invoices"`, `job.Topic + ".invoices"`,
	`"shop"`, "job.Topic", `"billing"`, "job.Topic",
)

var (
	goBlock     = regexp.MustCompile("(?s)```go\n(.*?)```")
	declaration = regexp.MustCompile(`(?m)^(?:(?:func|type) .*\{\n(?s:.*?)^\}|(?:func|type) .*)$`)
	importLine  = regexp.MustCompile(`(?m)^\t(?:(\w+) )?"(?:.*/)?(\w+)"$`)
	comment     = regexp.MustCompile(`(?m)(^|\s)// .*`)
)

func blocks(t *testing.T, page string) (code []string) {
	for _, match := range goBlock.FindAllStringSubmatch(string(must(os.ReadFile(page))(t)), -1) {
		code = append(code, match[1])
	}
	return code
}

func (e excerpt) block(t *testing.T, root string) string {
	all := blocks(t, filepath.Join(root, "docs", e.page))
	i := slices.IndexFunc(all, func(code string) bool { return strings.Contains(code, e.marker) })
	require.GreaterOrEqual(t, i, 0, "%s has no Go block with %q: update setups_test.go", e.page, e.marker)
	return all[i]
}

// source returns the excerpt's declarations, and one that adds its statements to the service's steps.
func (e excerpt) source(t *testing.T, root string) []string {
	code := regexp.MustCompile(cmp.Or(e.part, "(?s).*")).FindString(e.block(t, root))
	require.NotEmpty(t, code, "%s has no %s", e.page, e.part)
	for _, edit := range e.edits {
		require.Regexp(t, edit.pattern, code, e.page)
		code = regexp.MustCompile(edit.pattern).ReplaceAllString(code, edit.replacement)
	}
	code = ownNames.Replace(comment.ReplaceAllString(code, ""))
	step := fmt.Sprintf("func init() { steps[%q] = func() (err error) {\n%s\n%s\nreturn err } }",
		e.name, declaration.ReplaceAllString(code, ""), e.then)
	return append(declaration.FindAllString(code, -1), step)
}

// release is an earlier commit whose library and manual are tested instead of the current ones.
var release = baseline.Release(os.Getenv("ACCOUNTING_RELEASE"))

// buildService compiles the service with the excerpts that the set-ups need.
func buildService(t *testing.T, setups []setup) (binary string) {
	root, dir := baseline.CurrentRoot(t), t.TempDir()
	if release != "" {
		root = release.Checkout(t)
	}
	var declarations []string
	for _, setup := range setups {
		for _, excerpt := range setup.excerpts() {
			declarations = append(declarations, excerpt.source(t, root)...)
		}
	}
	slices.Sort(declarations)
	code := strings.Join(slices.Compact(declarations), "\n\n")
	write := func(name string, content []byte) string {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
		return filepath.Join(dir, name)
	}

	// The overlay makes these files a package of the module, without writing to the repository.
	service := filepath.Join(root, "tests/accounting/service")
	files := map[string]string{
		service + "/main.go":   must(filepath.Abs("testdata/service/main.go"))(t),
		service + "/manual.go": write("manual.go", []byte(importsOf(t, code)+code)),
	}
	if release == "" {
		files[service+"/requeue.go"] = must(filepath.Abs("testdata/service/requeue.go"))(t)
	}
	for _, name := range recipeFiles {
		recipe := string(must(os.ReadFile("../../examples/recipes/" + name))(t))
		files[service+"/"+name] = write(name, []byte(strings.Replace(recipe, "package recipes", "package main", 1)))
	}
	overlay := write("overlay.json", must(json.Marshal(map[string]map[string]string{"Replace": files}))(t))
	binary = filepath.Join(dir, "service")
	baseline.Go(t, root, "build", "-overlay", overlay, "-ldflags=-s", "-o", binary, service)
	return binary
}

// importsOf returns the beginning of a file for code.
func importsOf(t *testing.T, code string) string {
	return importLine.ReplaceAllStringFunc(string(must(os.ReadFile("testdata/imports.go"))(t)), func(line string) string {
		match := importLine.FindStringSubmatch(line)
		if regexp.MustCompile(`\b` + cmp.Or(match[1], match[2]) + `\.[A-Z]`).MatchString(code) {
			return line
		}
		return ""
	})
}

// A block that protects a router or creates a subscriber cannot enter the manual without being run here.
func TestEveryPrintedSetUpIsRun(t *testing.T) {
	t.Parallel()
	const root = "../.."
	var run []string
	for _, setup := range allSetups() {
		for _, excerpt := range setup.excerpts() {
			run = append(run, excerpt.block(t, root))
		}
	}
	isSetup := regexp.MustCompile(`middleware\.(Deduplicate|New\w+)\(|\.New\w*Subscriber\(|broker\.Open\(`)
	for _, page := range append(must(filepath.Glob(root+"/docs/*/*.md"))(t), root+"/README.md") {
		for _, code := range blocks(t, page) {
			isRun := slices.ContainsFunc(run, func(whole string) bool { return isPartOf(code, whole) })
			if isSetup.MatchString(code) && !isRun {
				t.Errorf("add this set-up of %s to setups_test.go:\n%s", page, code)
			}
		}
	}
}

func isPartOf(code, whole string) bool {
	return !slices.ContainsFunc(strings.Split(code, "\n"), func(line string) bool { return !strings.Contains(whole, line) })
}
