package prefetch

import (
	"errors"
	"slices"
	"sync"
)

const rememberedWarnings = 64

// warnings holds a subscription's most recent warnings, to suppress repeats.
type warnings struct {
	mu     sync.Mutex
	recent []string
}

func (w *warnings) add(text string) (isNew bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if slices.Contains(w.recent, text) {
		return false
	}
	if len(w.recent) == rememberedWarnings {
		w.recent = w.recent[1:]
	}
	w.recent = append(w.recent, text)
	return true
}

// Warn logs a cause and its remedy, and passes the text to the reader. Repeats are dropped. The subscription must come
// from [Subscriptions.Begin].
func (s Subscription) Warn(text string) {
	if !s.warned.add(text) {
		return
	}
	s.Logger.Error("Delivery or order is at risk", errors.New(text), nil)
	if s.Reader == nil {
		return
	}
	if warn := s.Reader.warn.Load(); warn != nil {
		(*warn)(text)
	}
}

// CountExpired records that the broker deleted n messages before they were read.
func (s Subscription) CountExpired(n int64) {
	if s.Reader != nil {
		s.Reader.expired.Add(n)
	}
}

// Expired returns how many messages the broker is known to have deleted before they were read. A message's context
// leads to its reader through [ReaderFrom].
func (r *Reader) Expired() int64 { return r.expired.Load() }
