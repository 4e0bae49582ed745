package accounting_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

// excerpt becomes a step of the service in testdata/service.
type excerpt = manual.Excerpt

// buildService compiles the service with the excerpts that the set-ups need, from the manual of the checkout at root.
func buildService(t *testing.T, root string, setups []setup) (binary string) {
	var declarations []string
	for _, setup := range setups {
		for _, excerpt := range setup.excerpts() {
			declarations = append(declarations, excerpt.Source(t, root)...)
		}
	}
	files := map[string]string{"main.go": manual.Read(t, "testdata/service/main.go")}
	for _, name := range recipeFiles {
		files[name] = strings.Replace(manual.Read(t, root+"/examples/recipes/"+name), "package recipes", "package main", 1)
	}
	return manual.Build(t, root, declarations, files)
}

// A block that protects a router or creates a subscriber cannot enter the manual without being run here.
func TestEveryPrintedSetUpIsRun(t *testing.T) {
	t.Parallel()
	const root = "../../.."
	// These whole programs have their own tables and topics, so tests/manual/adoption/service runs them.
	const adopted = "../../manual/adoption/service/"
	run := []string{manual.Read(t, adopted+"main.go"), manual.Read(t, adopted+"withplugin/main.go")}
	for _, setup := range allSetups() {
		for _, excerpt := range setup.excerpts() {
			run = append(run, excerpt.Block(t, root))
		}
	}
	isSetup := regexp.MustCompile(`middleware\.(Deduplicate|New\w+)\(|\.New\w*Subscriber\(|broker\.Open\(`)
	for _, page := range append(must(filepath.Glob(root+"/docs/*/*.md"))(t), root+"/README.md") {
		for _, code := range manual.Blocks(t, page) {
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
