// Package upgrade applies the changelog's checklist to Go code that was written for the last release.
package upgrade

import (
	"regexp"
	"slices"
	"strings"
)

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
var Steps = []Step{
	{
		Name:    "options for NewDeduplication have the type DeduplicationOption",
		rewrite: replace(`(\) protect(By)?\(.*)middleware\.Option\b`, "${1}middleware.DeduplicationOption"),
		only:    []string{"examples/recipes/rig_test.go"},
	},
	{
		Name:    "options for the plugin have the type PluginOption",
		rewrite: replace(`middleware\.Option\b`, "middleware.PluginOption"),
	},
	{
		Name:    "Database().DB becomes DB()",
		rewrite: replace(`\.Database\(\)\.DB\b`, ".DB()"),
	},
	{
		Name:    "an existing ledger has the empty scope",
		rewrite: addArgument("ledger.New", `""`, nil),
	},
	{
		Name: "a plugin without an ordering option gets AnyOrder",
		rewrite: addArgument("middleware.Deduplicate", "middleware.AnyOrder()",
			regexp.MustCompile(`middleware\.(KeepOrder|Sequence\w*|RejectStale)\(`)),
	},
	{
		Name:    "partitioning comes before deduplication",
		rewrite: replace(`\bdeduplication, partitioning\b`, "partitioning, deduplication"),
	},
	{
		Name:    "a requeue for a handler without stale rejection has --any-order",
		rewrite: replace(`poisoned requeue --all `, "${0}--any-order "),
		only:    []string{"examples/cqrs/main.go"},
	},
	{
		Name:    "a service that must keep its place in the queue for a lock sets its own lock_timeout",
		rewrite: replace(`"PAYMENT_TIME=1h"`, `$0, "PGOPTIONS=-c lock_timeout=0"`),
		only:    []string{"examples/timeouts_test.go"},
	},
	{
		Name: "a poison topic that exists before its service starts has a retention of its own",
		rewrite: replace(`func \(p \*program\) read\(.*\n`, `$0
			if kafka, ok := sub.(interface{ InitializePoisonTopic(string) error }); ok && strings.HasSuffix(topic, ".poison") {
				testdb.NoError(p, kafka.InitializePoisonTopic(topic))
			}
		`),
		only: []string{"examples/programs_test.go"},
	},
}

func replace(pattern, replacement string) func(string) string {
	return func(code string) string { return regexp.MustCompile(pattern).ReplaceAllString(code, replacement) }
}

// addArgument adds a last argument to each call of a function, unless its arguments match the pattern. It reads no more
// than parentheses, because a block of a page is no whole file.
func addArgument(function, argument string, unless *regexp.Regexp) func(string) string {
	return func(code string) string {
		var rewritten strings.Builder
		for {
			before, rest, found := strings.Cut(code, function+"(")
			if !found {
				return rewritten.String() + code
			}
			end, last := scanArguments(rest)
			arguments := rest[:end]
			if unless == nil || !unless.MatchString(arguments) {
				arguments = withArgument(arguments, last, argument)
			}
			rewritten.WriteString(before + function + "(" + arguments)
			code = rest[end:]
		}
	}
}

// scanArguments takes the code after a call's opening parenthesis. It returns where the arguments end, and where the
// last of them begins.
func scanArguments(code string) (end, last int) {
	depth := 0
	for i, character := range code {
		switch {
		case character == ')' && depth == 0:
			return i, last
		case character == ',' && depth == 0:
			last = i + 1
		case strings.ContainsRune("([{", character):
			depth++
		case strings.ContainsRune(")]}", character):
			depth--
		}
	}
	return len(code), last
}

func withArgument(arguments string, last int, argument string) string {
	if slice, isSpread := strings.CutSuffix(arguments[last:], "..."); isSpread {
		return arguments[:last] + " append(" + slice + ", " + argument + ")..."
	}
	return strings.TrimRight(arguments, ", \t\n") + ", " + argument
}
