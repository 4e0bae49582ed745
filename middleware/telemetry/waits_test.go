package telemetry_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

// errorCounter is a user's observer, which takes each error for a failed attempt.
type errorCounter struct{ tries, errors atomic.Int32 }

func (c *errorCounter) Try(ctx context.Context, _ *message.Message) (context.Context, func(string, error)) {
	return ctx, func(_ string, err error) {
		c.tries.Add(1)
		if err != nil {
			c.errors.Add(1)
		}
	}
}
func (*errorCounter) Handler(h message.HandlerFunc) message.HandlerFunc { return h }
func (*errorCounter) Send(_, _ string, _ *message.Message) func(error)  { return func(error) {} }

// outage is a fault that lasts for 20 s, of the database or else of the handler's API.
type outage struct {
	database func(ctx context.Context) error
	api      error
	cause    string // a regular expression

	precedesFirstMessage bool
}

func TestOutageShowsInSpansAndIsNoErrorForOtherObservers(t *testing.T) {
	t.Parallel()
	refuse := func(context.Context) error { return errors.New("connection refused") }
	hang := func(ctx context.Context) error {
		select {
		case <-ctx.Done():
		case <-time.After(10 * time.Second):
		}
		return errors.Join(ctx.Err(), sqlhook.ErrCut)
	}
	outages := map[string]outage{
		"API":                   {api: fmt.Errorf("warehouse is down: %w", deduplicator.ErrUnavailable), cause: "warehouse is down"},
		"database":              {database: refuse, cause: "connection refused"},
		"database at the start": {database: refuse, cause: "connection refused", precedesFirstMessage: true},
		"silent database":       {database: hang, cause: "deadline exceeded|connection reset"},
	}
	noLog := middleware.Logger(watermill.NopLogger{})
	setUps := map[string]func(*testing.T, *message.Router, *deduplicator.Store, middleware.ObserverOption, middleware.ObserverOption){
		"middlewares": func(t *testing.T, router *message.Router, store *deduplicator.Store, report, count middleware.ObserverOption) {
			poison := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
			router.AddMiddleware(
				must(middleware.NewFailureHandling(store, poison, nil, "poison", report, count, noLog))(t),
				watermillmw.Timeout(5*time.Second),
				must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, count, noLog))(t))
		},
		"plugin": func(_ *testing.T, router *message.Router, store *deduplicator.Store, report, count middleware.ObserverOption) {
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), report, count, noLog))
			router.AddMiddleware(watermillmw.Timeout(5 * time.Second))
		},
		"plugin without a timeout": func(_ *testing.T, router *message.Router, store *deduplicator.Store, report, count middleware.ObserverOption) {
			router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), report, count, noLog))
		},
	}
	for name, fault := range outages {
		for setUp, protect := range setUps {
			t.Run(name+"/"+setUp, func(t *testing.T) {
				virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
					var isDown atomic.Bool
					store := must(deduplicator.Open(t.Context(), testdb.Hook(t, db, func(ctx context.Context, _ sqlhook.Event) error {
						if isDown.Load() && fault.database != nil {
							return fault.database(ctx)
						}
						return nil
					})))(t)
					spans, counter, router := tracetest.NewSpanRecorder(), new(errorCounter), message.NewDefaultRouter(nil)
					protect(t, router, store,
						telemetry.Report(nil, sdk.NewTracerProvider(sdk.WithSpanProcessor(spans))),
						middleware.Observe(func(*deduplicator.Store) (middleware.Observer, error) { return counter, nil }))
					broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
					router.AddConsumerHandler("stock", "orders", broker, func(*message.Message) error {
						if isDown.Load() {
							return fault.api
						}
						return nil
					})
					routers.Run(t, router)
					if !fault.precedesFirstMessage {
						wait.Publish(t, broker, "orders", message.NewMessage("healthy", nil), message.NewMessage("healthy", nil))
						require.Len(t, spans.Ended(), 2)
						require.False(t, slices.ContainsFunc(spans.Ended(), hasFailed), "an effect and its duplicate are no errors")
					}

					isDown.Store(true)
					time.AfterFunc(20*time.Second, func() { isDown.Store(false) })
					wait.Publish(t, broker, "orders", message.NewMessage("delayed", nil))

					wantOutageInSpans(t, fault.cause, spans.Ended())
					require.Positive(t, counter.tries.Load())
					require.Zero(t, counter.errors.Load())
				})
			})
		}
	}
}

func hasFailed(span sdk.ReadOnlySpan) bool { return span.Status().Code == codes.Error }

// wantOutageInSpans checks that some span shows a wait, that all such spans have its error, and that no other has one.
func wantOutageInSpans(t *testing.T, cause string, spans []sdk.ReadOnlySpan) {
	t.Helper()
	require.True(t, slices.ContainsFunc(spans, hasFailed), "no span has an error")
	for _, span := range spans {
		isWait := span.Name() == "wait orders" || slices.Contains(span.Attributes(), attribute.String("outcome", middleware.Returned))
		require.Equal(t, isWait, hasFailed(span), "%s %v", span.Name(), span.Attributes())
		if isWait {
			require.Regexp(t, cause, span.Status().Description)
			require.Contains(t, span.Attributes(), attribute.String("error.type", "unavailable"))
		}
	}
}

func TestAttemptThatAShutdownInterruptsIsNoError(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		store, spans := must(deduplicator.Open(t.Context(), db))(t), tracetest.NewSpanRecorder()
		report := telemetry.Report(nil, sdk.NewTracerProvider(sdk.WithSpanProcessor(spans)))
		router, broker := message.NewDefaultRouter(nil), gochannel.NewGoChannel(gochannel.Config{}, nil)
		router.AddMiddleware(must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, middleware.Logger(watermill.NopLogger{})))(t))
		began := make(chan struct{}, 1)
		router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
			began <- struct{}{}
			<-msg.Context().Done()
			return msg.Context().Err()
		})
		stop := routers.Run(t, router)
		wait.Publish(t, broker, "orders", message.NewMessage("1", nil))
		wait.Receive(t, "the handler's start", began)
		stop()

		wait.Until(t, "the span", func() bool { return len(spans.Ended()) > 0 })
		require.Contains(t, spans.Ended()[0].Attributes(), attribute.String("outcome", middleware.Returned))
		require.False(t, slices.ContainsFunc(spans.Ended(), hasFailed))
	})
}
