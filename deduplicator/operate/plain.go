package operate

import (
	"context"
	"errors"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// The plain middlewares poison failed messages and send no heartbeats, so the database looks the same in an incident as
// on a good day. Wherever an empty result could pass for good news, the console and the command say what they cannot see.
//
// These remarks are not findings, and are left out of JSON, because scripts take any finding for a problem.

const (
	unseenDeadLetters = "The plain middlewares send failed messages to their poison queue, which cannot be seen from here. " +
		"For their dead letters, run poisoned list."
	ignoredControls = "The plain middlewares ignore pauses and resets, and their handlers are never listed as running."
)

// heartbeatChecks names the [checks] that learn about a handler from its instances' heartbeats.
var heartbeatChecks = []string{
	"instances", "breaker", "warnings", "topics", "arrival", "standby", "waits", "pool", "clock", "cleaning",
}

// usesPlain reports whether the service that has started last on the store's tables has the plain middlewares.
func usesPlain(ctx context.Context, store *core.Store) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, checkLimit)
	defer cancel()
	return store.IsPlain(ctx)
}

// checkForPlain prepares a page that shows messages. If the check fails, the page says so.
func (c *console) checkForPlain(ctx context.Context, f *frame) {
	var err error
	if f.IsPlain, err = usesPlain(ctx, c.core); err != nil {
		f.Missing = "whether the service uses the plain middlewares: " + err.Error()
	}
}

// andUnseen follows a page's headline.
func (f *frame) andUnseen() string {
	if !f.IsPlain {
		return ""
	}
	return "; dead letters are not shown"
}

// remarkOnPlain prints [command.ifPlain] after a command that has returned result. It prints nothing after an error
// that has nothing to do with the service's set-up, such as a wrong command line.
func (t *terminal) remarkOnPlain(ctx context.Context, c command, result error) {
	hasLooked := result == nil || errors.Is(result, ErrNotFound) || errors.Is(result, ErrRefused)
	if c.ifPlain == "" || t.json || t.output > 0 || !hasLooked {
		return
	}
	// A failure must not change the exit code of a command that has done its work.
	if isPlain, _ := usesPlain(ctx, t.core); isPlain {
		t.warn(c.ifPlain)
	}
}

// printUnseen ends the doctor's report with what its checks cannot see of the plain middlewares.
func (t *terminal) printUnseen() {
	t.print("%-8s %s: these checks do not cover the plain middlewares, which send no heartbeats; see their metrics and log\n",
		"unseen", strings.Join(heartbeatChecks, ", "))
	t.print("%-8s %s\n", "unseen", unseenDeadLetters)
}
