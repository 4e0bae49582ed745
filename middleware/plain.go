package middleware

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"unicode"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/plain"
)

// Outbox stores the messages that a handler returns in outbox, within the transaction of [NewDeduplication] or
// [NewStaleRejection]. Without it such an attempt is rolled back with an error. The outbox must be of the same store
// and must run, with router.AddPlugin(outbox.Plugin) for example.
//
// The messages go to the handler's publish topic through the outbox's publisher. The handler's publisher, the router's
// publisher decorators and earlier middlewares never see them. The plugin [Deduplicate] needs no such option.
func Outbox(outbox *deduplicator.Outbox) Option {
	return func(c *config) {
		c.check(outbox != nil, "Outbox: outbox is nil")
		c.outbox = outbox
	}
}

// Logger sets where warnings and dropped events are logged. The default is the router's logger for the plugin, and
// slog's default logger for the plain middlewares, which cannot see their router.
func Logger(logger watermill.LoggerAdapter) Option {
	return func(c *config) {
		c.check(logger != nil, "Logger: logger is nil; use watermill.NopLogger{} to log nothing")
		c.logger = logger
	}
}

// plainConfig is the configuration of a plain middleware.
type plainConfig struct {
	config
	constructor string
	accepted    []string // The names of its options.
}

func newPlainConfig(constructor string, accepted ...string) *plainConfig {
	return &plainConfig{constructor: constructor, accepted: append(accepted, "Handlers", "ExceptHandlers", "Logger")}
}

// optionOwners says where the options belong that only some plain middlewares take. The rest need the plugin.
var optionOwners = map[string]string{
	"Lanes":             "NewPartitioning",
	"Fingerprint":       "NewDeduplication",
	"RejectStale":       "NewDeduplication",
	"RejectReplayed":    "NewDeduplication",
	"Trail":             "NewDeduplication",
	"Outbox":            "NewDeduplication or NewStaleRejection",
	"InTransaction":     "NewDeduplication or NewStaleRejection",
	"NoDatabaseEffects": "NewDeduplication or NewStaleRejection",
	"Observe":           "NewDeduplication or NewStaleRejection",
}

// apply takes the accepted options and refuses all others by name, so that none is silently without effect.
func (c *plainConfig) apply(opts []Option) {
	for _, opt := range opts {
		if opt == nil {
			continue
		}
		switch name := optionName(opt); {
		case slices.Contains(c.accepted, name):
			opt(&c.config)
		case name == "ReturnErrors": // That is what a plain middleware does.
		case name == "PassDelays":
			c.check(false, "PassDelays is for the plugin: give the outbox deduplicator.OutboxPassDelays instead")
		case optionOwners[name] != "":
			c.check(false, "%s is an option of %s: move it there", name, optionOwners[name])
		default:
			c.check(false, "%s needs the plugin: leave it out, or use router.AddPlugin(middleware.Deduplicate(...))", name)
		}
	}
}

// optionName returns the function that has made opt. A closure is named after it, also when it is inlined into its
// caller: middleware.Groups.func1, or main.run.Groups.func3.
func optionName(opt Option) string {
	symbol := runtime.FuncForPC(reflect.ValueOf(opt).Pointer()).Name()
	for _, part := range slices.Backward(strings.Split(symbol, ".")) {
		if part != "" && unicode.IsUpper(rune(part[0])) {
			return part
		}
	}
	return symbol
}

func (c *plainConfig) err() error {
	c.checkCommon()
	if err := errors.Join(c.problems...); err != nil {
		return fmt.Errorf("%w: middleware.%s: %w", deduplicator.ErrInvalidOption, c.constructor, err)
	}
	return nil
}

func (c *plainConfig) common() plain.Common {
	logger := cmp.Or(c.logger, watermill.NewSlogLogger(nil))
	return plain.Common{Name: c.constructor, Handlers: c.handlers, Except: c.exceptHandlers, Logger: logger}
}

// transactional returns the middleware that runs messages in transactions of store.
func (c *plainConfig) transactional(store *deduplicator.Store) (message.HandlerMiddleware, error) {
	c.check(store != nil, "store is nil")
	if c.outbox != nil {
		publisher, table := outbox.Behind(c.outbox.Publisher())
		c.check(publisher != nil && table == store.OutputTable(),
			"Outbox: it has no publisher or another store; make it with deduplicator.NewOutbox and this store")
	}
	if err := c.err(); err != nil {
		return nil, err
	}
	policy := &c.execution
	policy.Store, policy.SlowAfter, policy.NewPanic, policy.NoHold = core.EngineOf(store), slowly, newPanic, true
	ctx, cancel := context.WithTimeout(context.Background(), prepareTimeout)
	defer cancel()
	if err := policy.Prepare(ctx); err != nil {
		return nil, fmt.Errorf("middleware: %s: %w", c.constructor, err)
	}
	policy.Store.SetPlain(ctx, true)
	policy.Store.WarnOfLoweredIsolation()
	observer, err := newObserver(store, c.observers)
	if err != nil {
		return nil, fmt.Errorf("middleware: Observe: %w", err)
	}
	return (&plain.Transactional{
		Common:        c.common(),
		Policy:        policy,
		Outbox:        c.outbox,
		InTransaction: executor.InTransaction(c.inTransaction),
		Observer:      observer,
	}).Middleware, nil
}
