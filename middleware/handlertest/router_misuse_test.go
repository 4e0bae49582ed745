package handlertest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

func TestRouterSaysWhatToChangeIfItCannotJudge(t *testing.T) {
	t.Parallel()
	spreadRouterCases(t, []routerCase{
		{name: "no Versions", want: "Versions is 0", only: middlewares, change: func(s *service) {
			s.test.Versions = 0
		}},
		{name: "no Publish", want: "Publish is nil", only: middlewares, change: func(s *service) {
			s.test.Publish = nil
		}},
		{name: "neither Rows nor Calls", want: "both nil", only: middlewares, change: func(s *service) {
			s.test.Rows = nil
		}},
		{name: "running router", want: "already running", only: middlewares, change: func(s *service) {
			add := s.addHandler
			s.addHandler = func() { add(); routers.Run(s.t, s.router) }
		}},
		{name: "no router", want: "router is nil", only: middlewares, change: func(s *service) {
			s.addHandler = func() { s.router = nil }
		}},
		{name: "Publish fails", want: "no such table", only: middlewares, change: func(s *service) {
			s.beforePublish = func(*sale) error { return errors.New("no such table") }
		}},
		{name: "Publish ends its goroutine", want: "t.Fatal", only: middlewares, change: func(s *service) {
			s.beforePublish = func(*sale) error { runtime.Goexit(); return nil }
		}},
		{name: "Publish hangs", want: "Publish has not returned", only: middlewares, change: func(s *service) {
			s.beforePublish = func(*sale) error { <-s.t.Context().Done(); return nil }
		}},
		{name: "Publish ignores its arguments", want: "from its arguments", change: func(s *service) {
			s.test.Publish = func(int, int) error { return s.publish(7, 1) }
		}},
		{name: "Publish omits the key", want: "fields", change: func(s *service) {
			s.key = deduplicator.FromMetadata("event_id")
		}},
		{name: "the key function reads a wrong field", want: "correct the key function", only: middlewares, change: func(s *service) {
			s.key = deduplicator.FromJSON("EventID")
		}},
		{name: "Publish restores a row that the handler deletes", want: "only once", change: func(s *service) {
			s.handlerDoes(deleteOrder)
			s.beforePublish, s.test.Versions = s.seedOrder, 1
		}},
		{name: "Publish makes a new id for a resend", want: "send the same message again", change: func(s *service) {
			s.beforePublish = func(e *sale) error { e.ID = watermill.NewUUID(); return nil }
		}},
		{name: "Publish takes a new time for a resend", want: "send the same message again", change: func(s *service) {
			s.beforePublish = func(e *sale) error { e.Note = time.Now().String(); return nil }
		}},
		{name: "Publish resets the row", want: "only rows that are missing", change: func(s *service) {
			s.handlerDoes(saveStatus)
			s.beforePublish = func(e *sale) error { return sale{Order: e.Order}.upsert(s.t.Context(), s.db) }
		}},
		{name: "Publish sends to an upstream handler", want: "not through another handler", only: middlewares, change: func(s *service) {
			forward := publishTo(s.runningOutbox(s.pubSub).Publisher(), "orders")
			s.router.AddConsumerHandler("checkout", "carts", s.pubSub, func(msg *message.Message) error {
				return forward(msg.Context(), saleOf(msg))
			})
			s.test.Publish = func(order, version int) error {
				return s.pubSub.Publish("carts", sale{ID: fmt.Sprint(order, "/", version), Order: order, Version: version}.message())
			}
		}},
		{name: "the parent row is missing", want: "Publish must create the rows", change: func(s *service) {
			s.handlerDoes(requireOrder, addSale)
		}},
		{name: "an API stays unavailable", want: "a fake must answer", change: func(s *service) {
			s.handlerDoes(func(context.Context, sale) error { return deduplicator.ErrUnavailable })
		}},
		{name: "the handler needs the broker's order", want: "set InOrder", change: func(s *service) {
			s.handlerDoes(onVersion(2, requireOrder), saveStatus)
		}},
		{name: "the handler reads its own outputs", want: "another Pub/Sub", change: func(s *service) {
			s.handlerDoes(addSale, publishTo(s.runningOutbox(s.pubSub).Publisher(), "orders"))
		}},
		{name: "a retry takes a minute", want: "shorten the pauses", only: middlewares, change: func(s *service) {
			s.failureHandling = chain{watermillmw.Retry{MaxRetries: 3, InitialInterval: time.Minute}.Middleware}
		}},
		{name: "Rows sees only a seeded row", want: "whether or not the handler runs", change: func(s *service) {
			s.beforePublish = s.seedOrder
			s.test.Rows = s.countOrders
		}},
		{name: "Rows cannot tell the versions apart", want: "version 2 uses the transaction, but", change: func(s *service) {
			s.handlerDoes(saveStatus)
			s.test.Rows = s.countOrders
		}},
		{name: "Rows shows a shared counter", want: "If entities share a row", change: func(s *service) {
			s.test.Rows = func(int) string { return fmt.Sprint(testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM sales")) }
		}},
		{name: "Rows shows a generated id", want: "generated ids", change: func(s *service) {
			s.test.Rows = func(order int) string { return fmt.Sprintf("%x: %s", order, s.rows(order)) }
		}},
		{name: "Rows shows a history that late events may miss", want: "leave them out of Rows", change: func(s *service) {
			s.rejectStale()
			s.handlerDoes(saveStatus, addSale)
		}},
		{name: "Calls ignores the entity", want: "count this entity's calls", change: func(s *service) {
			s.test.Calls = func(int) int { return 1 }
		}},
	})
}

func TestRouterNamesThePublishTimeThatARetentionNeeds(t *testing.T) {
	t.Parallel()
	retain := func(s *service) {
		s.store = testdb.Must(deduplicator.Open(s.t.Context(), s.db, deduplicator.Retention(30*24*time.Hour)))(s.t)
		if s.mode == middlewares {
			s.handleFailures()
		}
	}
	runRouterCases(t, []routerCase{
		{name: "no time", want: "metadata field ordering_published_at, in RFC 3339", change: retain},
		{name: "the present time", onPostgres: true, change: func(s *service) {
			retain(s)
			s.test.Publish = func(order, version int) error {
				msg := sale{ID: fmt.Sprint(order, "/", version), Order: order, Version: version}.message()
				msg.Metadata.Set("ordering_published_at", time.Now().Format(time.RFC3339))
				return s.pubSub.Publish("orders", msg)
			}
		}},
	})
}

func (s *service) countOrders(order int) string {
	return fmt.Sprint(testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM orders WHERE id = $1", order))
}

func TestRouterIsClosedIfRowsEndsTheTest(t *testing.T) {
	t.Parallel()
	s := newService(t, nil, middlewares)
	s.test.Rows = func(int) string { runtime.Goexit(); return "" }
	var test sync.WaitGroup
	test.Go(func() { s.report() })
	test.Wait()
	require.True(t, s.router.IsClosed())
}
