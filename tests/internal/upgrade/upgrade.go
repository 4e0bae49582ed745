// Package upgrade applies the changelog's checklist to Go code that was written for the last release.
package upgrade

import "slices"

// Step is a step of the checklist that changes code.
type Step struct {
	Name    string
	rewrite func(code string) string

	// only lists the release's files that need the step, if the code alone does not show that.
	only []string
}

// Apply returns the code after the step. The path is that of its file in the release, or empty for a block of a page.
func (s Step) Apply(path, code string) string {
	if s.only != nil && !slices.Contains(s.only, path) {
		return code
	}
	return s.rewrite(code)
}

// Code applies the steps that any code may need.
func Code(code string) string {
	for _, step := range Steps {
		code = step.Apply("", code)
	}
	return code
}

// Steps are those that the release's examples and set-ups need, in the order in which to apply them.
var Steps []Step
