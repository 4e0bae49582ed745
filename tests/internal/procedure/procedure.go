// Package procedure reads the manual's numbered steps for the suites in tests/manual, which follow them on real
// servers. It recognizes a step by its command, SQL or link, so a step can be reworded, but not removed or moved.
//
// This package's own tests check the manual without any server.
package procedure

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Procedure is the numbered list under a heading of the manual.
type Procedure struct {
	page, heading string

	// marks has, for each step, a piece of its code or of a link's target.
	marks []string
}

// unmarked stands for a step without code or link. A procedure can have only one such step, because two could change
// places unnoticed.
const unmarked = ""

var all []Procedure

func define(page, heading string, marks ...string) Procedure {
	p := Procedure{page, heading, marks}
	all = append(all, p)
	return p
}

// Section returns the text between a heading and the next one. The page is relative to docs, and the test must run in
// a folder two levels below tests.
func Section(t *testing.T, page, heading string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../../docs", page))
	require.NoError(t, err)
	match := regexp.MustCompile(`(?s)# ` + regexp.QuoteMeta(heading) + `\n(.*?)(\n#|$)`).FindSubmatch(text)
	require.NotNil(t, match, "%s has no heading %q", page, heading)
	return string(match[1])
}

var (
	numberedStep = regexp.MustCompile(`(?m)^\d\. .*\n(\n?   .*\n)*`)
	codeOrLink   = regexp.MustCompile("`[^`]+`|\\]\\([^)]+\\)")
	codeFence    = strings.NewReplacer("```", "`")
)

// Steps returns the text of each step. It fails the test if the manual has other steps, or another order.
func (p Procedure) Steps(t *testing.T) []string {
	t.Helper()
	steps := numberedStep.FindAllString(Section(t, p.page, p.heading), -1)
	require.NoError(t, p.check(steps), "%s, %q", p.page, p.heading)
	return steps
}

// Follow calls one action for each step, and passes it the step's text.
func (p Procedure) Follow(t *testing.T, actions ...func(text string)) {
	t.Helper()
	steps := p.Steps(t)
	require.Len(t, actions, len(steps), "the test needs an action for each step of %q", p.heading)
	for i, text := range steps {
		firstLine, _, _ := strings.Cut(text, "\n")
		t.Log(firstLine)
		actions[i](text)
	}
}

func (p Procedure) check(steps []string) error {
	if len(steps) != len(p.marks) {
		return fmt.Errorf("the manual has %d steps, but the tests follow %d", len(steps), len(p.marks))
	}
	for i, mark := range p.marks {
		unwrapped := strings.Join(strings.Fields(codeFence.Replace(steps[i])), " ")
		if !strings.Contains(strings.Join(codeOrLink.FindAllString(unwrapped, -1), " "), mark) {
			return fmt.Errorf("step %d has no code or link with %q", i+1, mark)
		}
	}
	return nil
}
