package text

import (
	"strconv"
	"strings"
	"unicode/utf8"
)

// maxID is the longest id in a log line, in bytes before escaping.
const maxID = 256

// ID returns a key, UUID or entity for a log line: truncated, and with line breaks and other controls escaped.
func ID(id string) string {
	if len(id) > maxID {
		return escape(id[:maxID]) + "… (" + strconv.Itoa(len(id)) + " bytes)"
	}
	return escape(id)
}

// Loggable returns err with a text that is truncated and escaped, since errors quote their input.
func Loggable(err error) error {
	safe := escape(Cut(err.Error()))
	if safe == err.Error() {
		return err
	}
	return &loggableError{text: safe, err: err}
}

type loggableError struct {
	text string
	err  error
}

func (e *loggableError) Error() string { return e.text }
func (e *loggableError) Unwrap() error { return e.err }

func escape(s string) string {
	if utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !strconv.IsPrint(r) }) {
		return s
	}
	quoted := strconv.Quote(s)
	return quoted[1 : len(quoted)-1]
}
