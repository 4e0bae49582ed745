package operate

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// Impatient lets the doctor complain after a moment instead of minutes and hours.
func Impatient() { quiet, long, forgotten = 0, time.Microsecond, 0 }

// Run is Command with an answer to its questions, or without a terminal if that is empty.
func Run(ctx context.Context, store *deduplicator.Store, answer string, args ...string) (code int, out string) {
	var b bytes.Buffer
	t := terminal{store: store, in: strings.NewReader(answer), out: &b, err: &b, interactive: answer != ""}
	code = t.run(ctx, args)
	return code, b.String()
}

// RunAt is Command on a terminal, where the operator types what keyboard returns.
func RunAt(ctx context.Context, store *deduplicator.Store, keyboard io.Reader, out io.Writer, args ...string) int {
	t := terminal{store: store, in: keyboard, out: out, err: out, interactive: true}
	return t.run(ctx, args)
}

// LowerLimit sets how many messages an action takes, until the end of a test that is not parallel.
func LowerLimit(t testing.TB, limit int) {
	before := many
	many = limit
	t.Cleanup(func() { many = before })
}

// RunTo is Command for output that is read while it runs.
func RunTo(ctx context.Context, store *deduplicator.Store, out io.Writer, args ...string) int {
	t := terminal{store: store, out: out, err: out}
	return t.run(ctx, args)
}

// RunSplit is Command with its two outputs apart.
func RunSplit(ctx context.Context, store *deduplicator.Store, stdout, stderr io.Writer, args ...string) int {
	t := terminal{store: store, out: stdout, err: stderr}
	return t.run(ctx, args)
}

// CommandFlags returns the names of each command's flags.
func CommandFlags() map[string][]string {
	all := map[string][]string{}
	for _, c := range commands() {
		all[c.name] = nil
		for _, f := range c.flags {
			all[c.name] = append(all[c.name], f.name)
		}
	}
	return all
}

// ValueFlags returns the names of each command's flags that take a value.
func ValueFlags() map[string][]string {
	all := map[string][]string{}
	for _, c := range commands() {
		for _, f := range c.flags {
			if f.value != "" {
				all[c.name] = append(all[c.name], f.name)
			}
		}
	}
	return all
}
