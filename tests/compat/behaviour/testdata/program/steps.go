package main

import (
	"context"
	"database/sql"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/sony/gobreaker"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// steps are the parts of set-ups that no manual prints. Each excerpt of a manual adds another.
var steps = map[string]func() error{
	"failure handling": func() error {
		return use(must(middleware.NewFailureHandling(store, publisher, subscriber, job.Topic+scenario.Poison, quickRetries)))
	},
	"poison":           func() error { return use(poisonQueue(middleware.IsPoison)) },
	"poison permanent": func() error { return use(poisonQueue(middleware.IsPermanent)) },
	"late poison":      func() error { return poisonInTransaction(publisher) },
	"foreign poison":   func() error { return poisonInTransaction(server.watermillPublisher()) },
	"no poison queue":  func() error { return server.(*rabbitMQ).unbindPoisonQueue() },

	"retry":   func() error { return use(watermillmw.Retry{MaxRetries: 2, ResetContextOnRetry: true}.Middleware) },
	"timeout": func() error { return use(timeout) },
	"provider": func() error {
		return use(before(func(msg *message.Message) error { return callProvider(msg.Context(), msg) }))
	},
	"breaker":       addBreaker,
	"open breaker":  openBreaker,
	"second router": secondRouter,

	"deduplication": func() error { return use(must(newDeduplication(store, key))) },
	"excepted":      exceptHandler,
	"batch":         batchHandler,
}

var quickRetries = middleware.Retry(middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: time.Millisecond})

func use(middlewares ...message.HandlerMiddleware) error {
	router.AddMiddleware(middlewares...)
	return nil
}

// before returns a middleware that goes on only if first succeeds.
func before(first func(*message.Message) error) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if err := first(msg); err != nil {
				return nil, err
			}
			return next(msg)
		}
	}
}

// outboxNames are for the stores of a set-up, in turn. The outboxes of one router need different names.
var outboxNames = []string{"outbox", "second-outbox"}

// newDeduplication adds an outbox if the handler returns messages, as the manual says.
func newDeduplication(
	store *deduplicator.Store, key deduplicator.KeyFunc, options ...middleware.DeduplicationOption,
) (message.HandlerMiddleware, error) {
	if job.Handler.HasOutputs() {
		outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxName(outboxNames[0]))
		outboxNames = outboxNames[1:]
		router.AddPlugin(outbox.Plugin)
		options = append(options, middleware.Outbox(outbox))
	}
	return middleware.NewDeduplication(store, key, options...)
}

func poisonQueue(filter func(error) bool) message.HandlerMiddleware {
	return must(watermillmw.PoisonQueueWithFilter(publisher, job.Topic+scenario.Poison, filter))
}

// poisonInTransaction gives the handler a PoisonQueue, behind a middleware that passes the transaction on. The
// library would refuse this set-up if the handler called middleware.Tx itself.
func poisonInTransaction(publisher message.Publisher) error {
	handlerMiddlewares = append(handlerMiddlewares, must(watermillmw.PoisonQueue(publisher, job.Topic+scenario.Poison)))
	type txKey struct{}
	handle = func(msg *message.Message) error {
		return work(msg.Context(), msg.Context().Value(txKey{}).(*sql.Tx), msg)
	}
	return use(before(func(msg *message.Message) error {
		msg.SetContext(context.WithValue(msg.Context(), txKey{}, middleware.Tx(msg.Context())))
		return nil
	}))
}

// addBreaker adds a breaker that opens before the retries have ended.
func addBreaker() error {
	breaker = gobreaker.NewTwoStepCircuitBreaker(gobreaker.Settings{
		Timeout:     job.Timeout / 2,
		ReadyToTrip: func(counts gobreaker.Counts) bool { return counts.ConsecutiveFailures >= 2 },
	})
	guard := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			done, err := breaker.Allow()
			if err != nil {
				return nil, err
			}
			outputs, err := next(msg)
			done(err == nil)
			return outputs, err
		}
	}
	return use(guard)
}

var breaker *gobreaker.TwoStepCircuitBreaker

// awaitProbe comes before all retries. Each delivery waits until the breaker allows a probe, so that the speed of
// redeliveries decides nothing.
func awaitProbe(*message.Message) error {
	for breaker != nil && breaker.State() == gobreaker.StateOpen {
		time.Sleep(job.Timeout / 10)
	}
	return nil
}

// openBreaker refuses the subject more often than the quorum queue delivers it, like a breaker that others have opened.
func openBreaker() error {
	var refusals atomic.Int64
	return use(before(func(msg *message.Message) error {
		if isFaulty(msg) && refusals.Add(1) <= deliveries+1 {
			return gobreaker.ErrOpenState
		}
		return nil
	}))
}

// secondRouter starts a router that shares only the process. Its open breaker refuses a message during each delivery of
// the first router.
func secondRouter() error {
	bus := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger)
	second := message.NewDefaultRouter(logger)
	second.AddMiddleware(
		watermillmw.NewIgnoreErrors([]error{gobreaker.ErrOpenState}).Middleware, // GoChannel would redeliver without a pause.
		must(watermillmw.PoisonQueueWithFilter(bus, "mail.poison", middleware.IsPoison)))
	second.AddConsumerHandler("mail", "mail", bus, func(*message.Message) error { return gobreaker.ErrOpenState })
	go func() { check(second.Run(ctx)) }()
	<-second.Running()
	return use(before(func(*message.Message) error { return bus.Publish("mail", message.NewMessage("mail", nil)) }))
}

// exceptHandler leaves the handler unprotected, with a transaction of its own.
func exceptHandler() error {
	handle = func(msg *message.Message) error {
		tx, err := db.BeginTx(msg.Context(), nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()
		if err := work(msg.Context(), tx, msg); err != nil {
			return err
		}
		return tx.Commit()
	}
	return use(must(middleware.NewDeduplication(store, key, middleware.ExceptHandlers(scenario.Group))))
}

func batchHandler() error {
	if job.Handler.HasOutputs() { // A batch returns no messages.
		return nil
	}
	handle = middleware.Batch(func(ctx context.Context, messages []*message.Message) error {
		for _, msg := range messages {
			if err := work(ctx, middleware.Tx(ctx), msg); err != nil {
				return err
			}
		}
		return nil
	})
	return nil
}
