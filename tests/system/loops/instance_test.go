// Package loops_test makes a service's statements fail for minutes, in virtual time. The service must log the cause
// about once a minute, must not spin, and must account for every event afterwards.
package loops_test

import (
	"context"
	"database/sql"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// serverError is an error with one of PostgreSQL's codes, by which the library classifies it on any database.
type serverError struct{ code, text string }

func (e *serverError) Error() string    { return e.text }
func (e *serverError) SQLState() string { return e.code }

var (
	errDiskFull = &serverError{"53100", "no space left on device"}
	errDenied   = &serverError{"42501", "permission denied"}
	errLocked   = &serverError{"55P03", "canceling statement due to lock timeout"}
)

// fault fails the statements whose [shape] matches. The zero value fails none.
type fault struct {
	statements *regexp.Regexp
	err        error
}

// failing returns a fault that fails each statement whose shape matches pattern.
func failing(pattern string, err error) fault { return fault{regexp.MustCompile(pattern), err} }

var (
	variableParts = regexp.MustCompile(`\d+(\.\d+)?|(?s)VALUES.*|IN \(\?.*`)
	shapes        sync.Map // Caches shape, whose regular expression takes longer than most statements.
)

// shape returns what the executions of a statement have in common, whatever their numbers and the length of their lists.
func shape(query string) string {
	if known, ok := shapes.Load(query); ok {
		return known.(string)
	}
	result := strings.Join(strings.Fields(variableParts.ReplaceAllString(query, "#")), " ")
	shapes.Store(query, result)
	return result
}

// history is what an instance has sent and logged.
type history struct {
	sent   map[string]int // By shape.
	failed []failure
	lines  []line
}

// failure is a statement that a fault has struck.
type failure struct {
	at        time.Time
	statement string
}

// line is a logged error.
type line struct {
	at       time.Time
	msg, err string
	fields   watermill.LogFields
}

func (l line) String() string { return l.msg + ": " + l.err }

func (h history) linesWith(cause error) []line {
	return slices.DeleteFunc(slices.Clone(h.lines), func(l line) bool { return !strings.Contains(l.err, cause.Error()) })
}

// instance is one process of a service. It records its statements and errors, and fails statements on demand.
type instance struct {
	t      *testing.T
	store  *deduplicator.Store
	router *message.Router
	broker *aheadtest.Broker
	stop   func() // Set by run.

	mu      sync.Mutex
	fault   fault
	history history
}

// newInstance returns an instance whose router is empty, and does not run yet.
func newInstance(t *testing.T, db *sql.DB, options ...deduplicator.Option) *instance {
	in := &instance{t: t, broker: aheadtest.New(1), history: history{sent: map[string]int{}}}
	in.store = testdb.Must(deduplicator.Open(t.Context(), in.pool(db), options...))(t)
	in.router = message.NewDefaultRouter(logger{of: in})
	return in
}

// pool returns the instance's own pool for a database.
func (in *instance) pool(db *sql.DB) *sql.DB {
	pool := testdb.Hook(in.t, db, func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.Begin {
			e.Query = "BEGIN"
		} else if e.Step != sqlhook.Statement {
			return nil
		}
		times, err := in.record(shape(e.Query))
		if times > 5000 && !e.InTx {
			// A loop without a pause would stop the virtual clock, and the test would hang instead of failing.
			time.Sleep(10 * time.Millisecond)
		}
		return err
	})
	pool.SetMaxOpenConns(20)
	pool.SetMaxIdleConns(20)
	return pool
}

func (in *instance) record(statement string) (times int, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.history.sent[statement]++
	if in.fault.err != nil && in.fault.statements.MatchString(statement) {
		in.history.failed, err = append(in.history.failed, failure{time.Now(), statement}), in.fault.err
	}
	return in.history.sent[statement], err
}

func (in *instance) setFault(f fault) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.fault = f
}

// takeHistory returns what has happened since its last call.
func (in *instance) takeHistory() history {
	in.mu.Lock()
	defer in.mu.Unlock()
	taken := in.history
	in.history = history{sent: map[string]int{}}
	return taken
}

// run starts the router. It is stopped through its context, because Router.Close would stop the virtual clock.
func (in *instance) run() {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- in.router.Run(ctx) }()
	in.stop = sync.OnceFunc(func() {
		cancel()
		select {
		case err := <-ended:
			testdb.NoError(in.t, err)
		case <-time.After(time.Minute):
			in.t.Error("the router does not stop")
		}
	})
	in.t.Cleanup(in.stop)
	select {
	case <-in.router.Running():
	case <-time.After(time.Minute):
		in.t.Fatal("the router does not start")
	}
}

// logger adds errors to an instance's history.
type logger struct {
	watermill.NopLogger
	of *instance
}

func (l logger) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l logger) Error(msg string, err error, fields watermill.LogFields) {
	l.of.mu.Lock()
	defer l.of.mu.Unlock()
	l.of.history.lines = append(l.of.history.lines, line{time.Now(), msg, fmt.Sprint(err), fields})
}

// publisher calls itself for each message.
type publisher func(topic string, msg *message.Message) error

func (publisher) Close() error { return nil }

func (p publisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if err := p(topic, msg); err != nil {
			return err
		}
	}
	return nil
}
