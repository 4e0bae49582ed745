package outbox

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

const (
	logWindow      = time.Minute
	linesPerWindow = 5 // For each message and topic.

	logRefused    = "Output is refused; it stays stored and is tried again"
	logNotDeleted = "Can't delete published outputs; they may be sent again"
)

// errorLog limits the rate of repeated errors. It is safe for concurrent use.
type errorLog struct {
	outbox string

	mu          sync.Mutex
	logger      watermill.LoggerAdapter
	windowStart time.Time
	lines       map[logKey]int
	warned      []string
}

type logKey struct{ msg, topic string }

// setDefault sets the logger unless there is one.
func (l *errorLog) setDefault(logger watermill.LoggerAdapter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.logger == nil {
		l.logger = logger
	}
}

func (l *errorLog) error(msg string, err error) { l.write(logKey{msg: msg}, err, nil) }

func (l *errorLog) info(msg string) {
	l.mu.Lock()
	logger := l.logger
	l.mu.Unlock()
	if logger == nil {
		logger = watermill.NewSlogLogger(nil)
	}
	logger.Info(msg, watermill.LogFields{"outbox": l.outbox})
}

func (l *errorLog) outputError(msg string, err error, h header, uuid string) {
	l.write(logKey{msg, h.topic}, err, watermill.LogFields{
		"output":       h.number,
		"topic":        text.ID(h.topic),
		"message_uuid": text.ID(uuid),
		"attempts":     h.attempts + 1,
	})
}

func (l *errorLog) write(key logKey, err error, fields watermill.LogFields) {
	l.mu.Lock()
	if time.Since(l.windowStart) > logWindow {
		l.windowStart, l.lines = time.Now(), map[logKey]int{}
	}
	l.lines[key]++
	logger, suppressed := l.logger, l.lines[key] > linesPerWindow
	l.mu.Unlock()
	if suppressed {
		return
	}
	if logger == nil {
		logger = watermill.NewSlogLogger(nil)
	}
	logger.Error(key.msg, text.Loggable(err), fields.Add(watermill.LogFields{"outbox": l.outbox}))
}

// warn adds a warning to the instance's report, and logs it the first time.
func (o *Outbox) warn(warning string) { o.warnOf("Check the handler's middlewares", warning) }

func (o *Outbox) warnOf(subject, warning string) {
	if member := o.member.Load(); member != nil {
		member.Warn(warning)
	}
	o.log.mu.Lock()
	isNew := !slices.Contains(o.log.warned, warning)
	if isNew {
		o.log.warned = append(o.log.warned, warning)
	}
	o.log.mu.Unlock()
	if isNew {
		o.log.error(subject, errors.New(warning))
	}
}
