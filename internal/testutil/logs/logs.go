// Package logs has loggers for tests that are safe while a router's goroutines are still running.
package logs

import (
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
)

// Entry is a logged error.
type Entry struct {
	Msg    string
	Err    error
	Fields watermill.LogFields
}

// Recorder keeps the errors that are logged. Watermill's own capture logger hands out the map that it writes to.
type Recorder struct {
	watermill.LoggerAdapter

	mu      sync.Mutex
	entries []Entry
}

// NewRecorder returns an empty Recorder.
func NewRecorder() *Recorder {
	r := &Recorder{}
	r.LoggerAdapter = errorLogger{write: func(entry Entry) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.entries = append(r.entries, entry)
	}}
	return r
}

// Errors returns what has been logged so far.
func (r *Recorder) Errors() []Entry {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.entries)
}

// ToTest returns a logger that writes errors to the log of t until t ends.
func ToTest(t testing.TB) watermill.LoggerAdapter {
	var mu sync.Mutex
	ended := false
	t.Cleanup(func() {
		mu.Lock()
		defer mu.Unlock()
		ended = true
	})
	return errorLogger{write: func(entry Entry) {
		mu.Lock()
		defer mu.Unlock()
		if !ended {
			t.Log(entry.Msg, entry.Err, entry.Fields)
		}
	}}
}

type errorLogger struct {
	watermill.NopLogger
	fields watermill.LogFields
	write  func(Entry)
}

func (l errorLogger) Error(msg string, err error, fields watermill.LogFields) {
	l.write(Entry{Msg: msg, Err: err, Fields: l.fields.Add(fields)})
}

func (l errorLogger) With(fields watermill.LogFields) watermill.LoggerAdapter {
	return errorLogger{fields: l.fields.Add(fields), write: l.write}
}
