// Package quiet decides whether a log line is worth writing again. [Once] is for a warning about the set-up, which a
// user needs to read one time. [Rate] is for an error that recurs for as long as its cause lasts, such as an outage.
//
// The package does not log by itself, because callers differ in their logger, level and fields. Both types are safe for
// concurrent use, and their zero values are ready to use.
package quiet

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

// remembered bounds the memory of a [Once], because a warning can quote a name that comes from a message.
const remembered = 64

// Once recognizes warnings that have been given before. It remembers the 64 most recent ones.
type Once struct {
	mu     sync.Mutex
	recent []string
}

// First reports whether the warning is new, and remembers it. Any string that identifies the warning will do.
func (o *Once) First(warning string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if slices.Contains(o.recent, warning) {
		return false
	}
	if len(o.recent) == remembered {
		o.recent = o.recent[1:]
	}
	o.recent = append(o.recent, warning)
	return true
}

// Rate allows each kind of line a number of times per window. Set its fields before the first call of Allow.
type Rate struct {
	Lines  int           // How many lines of each kind one window allows. 0 means 1.
	Window time.Duration // The length of a window. 0 means a minute.

	mu      sync.Mutex
	windows map[string]window
	swept   time.Time
}

// window counts the log lines of one kind. It starts with the first of them.
type window struct {
	start time.Time
	lines int
}

// Allow reports whether another line of the kind may be written now, and counts it.
func (r *Rate) Allow(kind string) bool {
	now, length := time.Now(), cmp.Or(r.Window, time.Minute)
	isOver := func(_ string, w window) bool { return now.Sub(w.start) > length }

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.windows == nil {
		r.windows = map[string]window{}
	}
	if now.Sub(r.swept) > length {
		// There can be a kind for each topic, so forget the kinds whose window is over.
		maps.DeleteFunc(r.windows, isOver)
		r.swept = now
	}
	current := r.windows[kind]
	if isOver(kind, current) {
		current = window{start: now}
	}
	current.lines++
	r.windows[kind] = current
	return current.lines <= max(r.Lines, 1)
}
