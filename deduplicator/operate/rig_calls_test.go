package operate_test

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

// The exit codes of the command held.
const (
	exitOK        = 0
	exitFailed    = 1
	exitUsage     = 2 // The command line is wrong, or nobody could answer a question.
	exitUnhealthy = 3 // The doctor has found an error.
)

// commandResult is a finished run of the command held.
type commandResult struct {
	t      testing.TB
	line   string
	code   int
	output string
}

// held runs the command held without a terminal.
func (r *rig) held(args ...string) commandResult {
	r.Helper()
	return r.heldWithAnswer("", args...)
}

// heldWithAnswer runs the command held on a terminal, where the operator types answer.
func (r *rig) heldWithAnswer(answer string, args ...string) commandResult {
	r.Helper()
	line := "held " + strings.Join(args, " ")
	code, out := operate.Run(r.Context(), r.store, answer, args...)
	if strings.ContainsAny(out, "\u202e\x1b\u009b") || strings.Contains(out, "\x9b") || strings.Contains(out, "\xff") {
		r.Errorf("%s steers the terminal: %q", line, out)
	}
	return commandResult{t: r, line: line, code: code, output: out}
}

// wantExit checks the exit code, and that the output contains each text.
func (c commandResult) wantExit(code int, texts ...string) (output string) {
	c.t.Helper()
	isMissing := func(text string) bool { return !strings.Contains(c.output, text) }
	if c.code != code || slices.ContainsFunc(texts, isMissing) {
		c.t.Errorf("%s: exit code %d, want %d with %q:\n%s", c.line, c.code, code, texts, c.output)
	}
	return c.output
}

// wantSuccess is wantExit for exitOK.
func (c commandResult) wantSuccess(texts ...string) (output string) {
	c.t.Helper()
	return c.wantExit(exitOK, texts...)
}

const (
	overviewPage               = "" // The path of the console's first page.
	viewOnly     operate.Right = 0
)

// wantPage is the response that a test expects from the console.
type wantPage struct {
	status int    // By default 200.
	text   string // A part of the body.
}

// get opens a page of the console, and checks the response.
func (v *visitor) get(path string, want wantPage) (body string) {
	v.Helper()
	return v.page(cmp.Or(want.status, http.StatusOK), want.text, path, nil)
}

// post sends a form to the console, and checks the response.
func (v *visitor) post(path string, form url.Values, want wantPage) (body string) {
	v.Helper()
	return v.page(cmp.Or(want.status, http.StatusOK), want.text, path, form)
}
