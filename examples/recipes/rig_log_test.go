package recipes

import (
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/assert"
)

// serviceLog collects the lines of a service's router, clients and middlewares.
type serviceLog struct {
	watermill.LoggerAdapter
	slog *slog.Logger

	mu    sync.Mutex
	lines []string
}

func newServiceLog() *serviceLog {
	l := &serviceLog{}
	l.slog = slog.New(slog.NewTextHandler(l, nil))
	l.LoggerAdapter = watermill.NewSlogLogger(l.slog)
	return l
}

func (l *serviceLog) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, string(line))
	return len(line), nil
}

// linesWith returns the lines that contain text.
func (l *serviceLog) linesWith(text string) []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(l.lines), func(line string) bool { return !strings.Contains(line, text) })
}

var defaultLoggerMu sync.Mutex

// setUp runs a recipe that constructs middlewares. They keep the default logger of that moment, which is the service's.
func (s *service) setUp(recipe func()) {
	defaultLoggerMu.Lock()
	defer defaultLoggerMu.Unlock()
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(s.log.slog)
	recipe()
}

// noWarning matches the logged errors that do not fail a test. Any other line counts as a warning.
var noWarning = regexp.MustCompile(strings.Join([]string{
	`msg="(Message failed|Message waits|Message poisoned)`, // The test judges the message's outcome.
	`msg="Can't (read|store what is acknowledged)`,         // A subscriber retries on a busy server.
	`error="outbox does not run"`,                          // The outbox can look while a test restarts its service.
	`error="?planned`,
}, "|"))

// awaitWarning waits for an error with text in the log, and allows such lines.
func (s *service) awaitWarning(text string) {
	s.Helper()
	s.expectedWarnings = append(s.expectedWarnings, text)
	s.eventually(func(t *assert.CollectT) { assert.NotEmpty(t, s.log.linesWith(text), "lines with %q", text) })
}

// awaitDeadLetters waits until count messages have been poisoned in all, and allows that many.
func (s *service) awaitDeadLetters(count int) {
	s.Helper()
	s.expectedDeadLetters = count
	s.eventually(func(t *assert.CollectT) { assert.Len(t, s.traffic.deadLetters(), count) })
}

// unexpected returns the dead letters and warnings that the test has not awaited.
func (s *service) unexpected() (problems []string) {
	if reasons := s.traffic.deadLetters(); len(reasons) != s.expectedDeadLetters {
		problems = append(problems, fmt.Sprintf("%d dead letters, want %d: %q", len(reasons), s.expectedDeadLetters, reasons))
	}
	for _, line := range s.log.linesWith("level=ERROR") {
		isExpected := slices.ContainsFunc(s.expectedWarnings, func(text string) bool { return strings.Contains(line, text) })
		if !isExpected && !noWarning.MatchString(line) {
			problems = append(problems, "unexpected warning: "+line)
		}
	}
	return problems
}

func (s *service) failIfUnexpected() {
	if s.Failed() {
		s.Log(strings.Join(s.log.linesWith("level=ERROR"), ""))
	}
	for _, problem := range s.unexpected() {
		s.Error(problem)
	}
}
