package operate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// pauseGrace is how long after a pause an instance may still complete messages that were in flight.
const pauseGrace = time.Minute

func checkPaused(ctx context.Context, c *checkup) ([]Finding, error) {
	paused, err := pauses(ctx, c.store)
	var found []Finding
	for _, p := range paused {
		if p.isRest() {
			found = append(found, p.restFinding())
			continue
		}
		says := fmt.Sprintf("%s was paused by %s at %s", p.handler, p.person, clock(p.since, c.now))
		note, noteErr := p.note(ctx, c.Database)
		err = errors.Join(err, noteErr)
		if note != "" {
			says += ": " + short(note, 200)
		}
		found = append(found, Finding{
			Level:  Warning,
			Says:   says,
			Remedy: "its messages wait at the broker until: held resume --handler " + shellWord(p.handler),
		})
		for _, i := range c.instances {
			if i.Handler == p.handler && i.Last.Sub(p.since) > pauseGrace {
				found = append(found, Finding{
					Level:  Warning,
					Says:   fmt.Sprintf("%s on %s processed a message at %s despite the pause", i.Handler, i.Host, clock(i.Last, c.now)),
					Remedy: "upgrade this instance if its version predates pausing, or restart it if it started before schema step 2",
				})
			}
		}
	}
	return found, err
}

func checkBreakers(_ context.Context, c *checkup) (found []Finding, _ error) {
	for _, i := range c.instances {
		if i.Breaker.Open {
			found = append(found, Finding{
				Level: Error,
				Says: fmt.Sprintf("the circuit breaker of %s on %s has been open since %s: %s",
					i.Handler, i.Host, clock(i.Breaker.Since.UTC(), c.now), i.Breaker.Cause),
				Remedy: "messages are rate-limited until one succeeds; fix the cause, or close it now: " +
					"held reset-breaker --handler " + shellWord(i.Handler),
			})
		}
	}
	return found, nil
}

// checkRetries finds failed messages that the retry policy has given up on.
func checkRetries(ctx context.Context, c *checkup) (found []Finding, _ error) {
	for _, cause := range c.causes {
		if cause.Reason != deduplicator.Failed {
			continue
		}
		parked, err := read(ctx, c.Database, column[int], "SELECT COUNT(*) FROM (SELECT id FROM {held_messages}"+
			" WHERE consumer_name = ? AND due_at IS NULL AND reason = ? LIMIT ?) AS parked",
			cause.Handler, string(cause.Reason), countLimit+1)
		if err != nil {
			return found, err
		}
		if parked[0] > 0 {
			found = append(found, Finding{
				Level: Warning,
				Says: fmt.Sprintf("%s has %s with no retries left, waiting for an operator",
					cause.Handler, upTo(countLimit, parked[0]).Of("failed message")),
				Remedy: "fix the cause, then: held retry --reason failed --handler " + shellWord(cause.Handler),
			})
		}
	}
	return found, nil
}

// checkHeld finds messages whose reason is never retried automatically. They are notes, because scripts rely on
// "held doctor --strict" passing while such messages are held.
func checkHeld(_ context.Context, c *checkup) (found []Finding, _ error) {
	for _, cause := range c.causes {
		if cause.Reason.Retried() {
			continue
		}
		found = append(found, Finding{
			Level: Note,
			Says: fmt.Sprintf("%s has %s held as %s, waiting for an operator",
				cause.Handler, upTo(countLimit, cause.Held).Of("message"), cause.Reason),
			Remedy: fmt.Sprintf("see: held list --reason %s --handler %s", cause.Reason, shellWord(cause.Handler)),
		})
	}
	return found, nil
}

// checkWarnings reports each warning of the instances and of this store once, with those that have it.
func checkWarnings(_ context.Context, c *checkup) (found []Finding, _ error) {
	sources := map[string][]string{}
	for _, i := range c.instances {
		for _, warning := range i.Warnings {
			sources[warning] = append(sources[warning], i.Handler+" on "+i.Host)
		}
	}
	for _, warning := range c.store.Warnings() {
		if sources[warning] == nil {
			sources[warning] = []string{"this process"}
		}
	}
	for _, warning := range slices.Sorted(maps.Keys(sources)) {
		by := short(strings.Join(slices.Compact(sources[warning]), ", "), 200)
		found = append(found, Finding{
			Level:  Warning,
			Says:   warning, // It names its own remedy.
			Remedy: "reported by " + by + "; once the cause is fixed, a restart clears the warning",
		})
	}
	return found, nil
}

// shellWord quotes a name, if necessary, for a command that the operator may paste into a shell.
func shellWord(name string) string {
	const harmless = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:/"
	if strings.Trim(name, harmless) == "" {
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}
