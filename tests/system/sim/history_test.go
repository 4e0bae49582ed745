package sim_test

import (
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// maxPrintedEntries keeps the history of a stalled schedule readable.
const maxPrintedEntries = 1500

// history is what happened in a schedule. It is formatted only when it is printed.
type history struct {
	start time.Time

	mu      sync.Mutex
	entries []entry
}

type entry struct {
	at     time.Duration
	words  []string
	err    error
	fields watermill.LogFields
}

func (h *history) add(words ...string) { h.addEntry(entry{words: words}) }

func (h *history) addEntry(e entry) {
	h.mu.Lock()
	defer h.mu.Unlock()
	e.at = time.Since(h.start)
	h.entries = append(h.entries, e)
}

func (h *history) String() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var text strings.Builder
	for i, e := range h.entries {
		if i == maxPrintedEntries {
			fmt.Fprintf(&text, "and %d more entries\n", len(h.entries)-i)
			break
		}
		fmt.Fprintf(&text, "%9.4f %s", e.at.Seconds(), strings.Join(e.words, " "))
		if e.err != nil {
			fmt.Fprintf(&text, ": %.160q", e.err)
		}
		for _, name := range []string{"key", "reason", "next_try_in"} {
			if value, ok := e.fields[name]; ok {
				fmt.Fprintf(&text, " %s=%v", name, value)
			}
		}
		text.WriteByte('\n')
	}
	return text.String()
}

// logger adds the errors that a live instance logs to the history.
type logger struct {
	watermill.NopLogger
	instance *instance
}

func (l logger) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l logger) Error(text string, err error, fields watermill.LogFields) {
	if !l.instance.dead.Load() {
		if l.instance.world.now() >= 0 { // Warnings about the set-up come earlier.
			l.instance.world.reach(errorLogged)
		}
		l.instance.world.history.addEntry(entry{words: []string{l.instance.name, "logs", text}, err: err, fields: fields})
	}
}
