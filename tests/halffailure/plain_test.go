package halffailure_test

import (
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	routermiddleware "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// plainChain is the set-up of docs/guides/middlewares.md. Its poison queue is the end of the topic, so no operator is needed.
func (in *instance) plainChain(
	publisher message.Publisher, logger watermill.LoggerAdapter, users []message.HandlerMiddleware,
) []message.HandlerMiddleware {
	s := in.service
	options := []middleware.Option{middleware.Logger(logger)}
	if s.has(returnedOutputs) {
		options = append(options, middleware.Outbox(in.outbox))
	}
	retry := routermiddleware.Retry{MaxRetries: 1, InitialInterval: 100 * time.Millisecond, ResetContextOnRetry: true}
	return slices.Concat(
		[]message.HandlerMiddleware{
			in.noteFailure,
			testdb.Must(routermiddleware.PoisonQueueWithFilter(publisher, s.topic, middleware.IsPoison))(s.t),
			retry.Middleware,
		},
		users,
		[]message.HandlerMiddleware{
			testdb.Must(middleware.NewDeduplication(in.store, app.Key, options...))(s.t),
			testdb.Must(middleware.NewPartitioning(app.Entity))(s.t),
		})
}

// noteFailure records the messages that are nacked, and those that the poison queue has taken.
func (in *instance) noteFailure(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		outputs, err := next(msg)
		if err != nil {
			in.nacks.Add(1)
		} else if msg.Metadata.Get(routermiddleware.PoisonedHandlerKey) != "" {
			in.service.notePoisoned(msg.Metadata.Get("event_id"))
		}
		return outputs, err
	}
}
