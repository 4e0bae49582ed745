package adoption_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

// awaitWarning waits until both the log and the doctor have the phrase.
func awaitWarning(t *testing.T, a *app.App, phrase string) {
	t.Helper()
	app.Await(t, "the warning", func() bool {
		findings := fmt.Sprint(operate.Findings(t.Context(), a.Store))
		return strings.Contains(a.Log(), phrase) && strings.Contains(findings, phrase)
	})
	require.Equal(t, 1, strings.Count(a.Log(), phrase))
}

func TestMiddlewareThatNeverSeesAnErrorIsReported(t *testing.T) {
	t.Parallel()
	all := func(error) bool { return true }
	for i, tt := range []struct {
		name       string
		middleware message.HandlerMiddleware
	}{
		{"Retry", watermillmw.Retry{MaxRetries: 1}.Middleware},
		{"PoisonQueue", testdb.Must(watermillmw.PoisonQueue(make(queue), "dead"))(t)},
		{"PoisonQueue", testdb.Must(watermillmw.PoisonQueueWithFilter(make(queue), "dead", all))(t)},
	} {
		run := func(t *testing.T) *app.App {
			t.Helper()
			a, q := newApp(t), make(queue)
			router := a.Router(t, a.Plugin())
			router.AddMiddleware(tt.middleware)
			q.consume(t, router, a.Handle)
			q.deliverNumbered(t, "order", 1)
			return a
		}
		t.Run(fmt.Sprint(tt.name, i), func(t *testing.T) {
			t.Parallel()
			warned := run(t)
			require.Contains(t, warned.Log(), tt.name)
			awaitWarning(t, warned, tt.name+" never sees")
		})
	}
}

func TestEveryAfterCommitFunctionRunsInOrder(t *testing.T) {
	t.Parallel()
	// register leaves functions that register another one and that panic.
	register := func(ctx context.Context, ran *[]string) {
		note := func(name string) func() { return func() { *ran = append(*ran, name) } }
		middleware.AfterCommit(ctx, func() { middleware.AfterCommit(ctx, note("nested")); note("first")() })
		middleware.AfterCommit(ctx, func() { panic("broken") })
		middleware.AfterCommit(ctx, note("second"))
	}
	check := func(ctx context.Context, t *testing.T, ran []string) {
		t.Helper()
		middleware.AfterCommit(ctx, func() { ran = append(ran, "late") })
		assert.Equal(t, []string{"first", "second", "nested", "late"}, ran)
	}
	a, q := newApp(t), make(queue)

	t.Run("handler", func(t *testing.T) {
		var ran []string
		contexts := make(chan context.Context, 1)
		q.consume(t, a.Router(t, a.Plugin()), func(msg *message.Message) error {
			register(msg.Context(), &ran)
			contexts <- msg.Context()
			return nil
		})
		q.deliverNumbered(t, "order", 1)
		check(wait.Receive(t, "the handler's context", contexts), t, ran)
	})
	t.Run("Commit", func(t *testing.T) {
		var ran []string
		ctx := middleware.WithTx(t.Context(), testdb.Must(a.DB.Begin())(t))
		register(ctx, &ran)
		assert.PanicsWithValue(t, "broken", func() { _ = middleware.Commit(ctx) })
		check(ctx, t, ran)
	})
	t.Run("failed Commit", func(t *testing.T) {
		tx := testdb.Must(a.DB.Begin())(t)
		ctx := middleware.WithTx(t.Context(), tx)
		require.NoError(t, tx.Rollback())
		require.Error(t, middleware.Commit(ctx))
		middleware.AfterCommit(ctx, func() { t.Error("it ran without a commit") })
	})
}

func TestHandlersCanBeLeftOutOrDeclaredWithoutEffects(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"plugin", "plain middleware"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			a := newApp(t)
			except, noEffects := middleware.ExceptHandlers("metrics"), middleware.NoDatabaseEffects("api")
			logger := middleware.Logger(a.Logger)
			router := a.Router(t)
			if mode == "plugin" {
				router.AddPlugin(a.Plugin(except, noEffects, logger))
			} else {
				router.AddMiddleware(testdb.Must(middleware.NewDeduplication(a.Store, app.Key, except, noEffects, logger))(t))
			}
			queues, calls := map[string]queue{}, map[string]*atomic.Int32{}
			for _, name := range []string{"metrics", "api", "forgetful"} {
				queues[name], calls[name] = make(queue), new(atomic.Int32)
				router.AddConsumerHandler(name, "orders", queues[name], func(*message.Message) error {
					calls[name].Add(1)
					return nil
				})
			}
			routers.Run(t, router)

			const events = 21 // The warning comes after 20.
			for name, q := range queues {
				for number := range events {
					q.deliverNumbered(t, name, number)
				}
				q.deliverNumbered(t, name, 0)
			}
			assert.EqualValues(t, events+1, calls["metrics"].Load(), "it is not protected")
			assert.EqualValues(t, events, calls["api"].Load())
			assert.EqualValues(t, events, calls["forgetful"].Load())
			assert.Equal(t, 1, strings.Count(a.Log(), unusedTxWarning))
			assert.Regexp(t, unusedTxWarning+".*forgetful|forgetful.*"+unusedTxWarning, a.Log())
		})
	}
}

func TestWrongSelectionOfHandlersIsRefused(t *testing.T) {
	t.Parallel()
	a := newApp(t)
	for phrase, options := range map[string][]middleware.PluginOption{
		`ExceptHandlers: the router has no handler "stok"`:    {middleware.ExceptHandlers("stok")},
		`NoDatabaseEffects: the router has no handler "stok"`: {middleware.NoDatabaseEffects("stok")},
		"NoDatabaseEffects: no names":                         {middleware.NoDatabaseEffects()},
		"give Handlers or ExceptHandlers":                     {middleware.Handlers("a"), middleware.ExceptHandlers("b")},
	} {
		router := a.Router(t)
		router.AddConsumerHandler(handlerName, "orders", make(queue), a.Handle)
		assert.ErrorContains(t, a.Plugin(options...)(router), phrase)
	}
}
