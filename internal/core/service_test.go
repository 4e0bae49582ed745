package core_test

import (
	"context"
	"database/sql"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// mode is how a service protects its handler.
type mode string

const (
	asMiddlewares mode = "middlewares"
	asStaleOnly   mode = "stale rejection alone"
	asPlugin      mode = "plugin"
)

var modes = []mode{asMiddlewares, asStaleOnly, asPlugin}

// service runs one handler behind a router, for tests of what becomes of a message. The table entries is for its writes.
type service struct {
	*testing.T
	admin *sql.DB
	store *deduplicator.Store

	attempts int           // after which a message is poisoned or held
	timeout  time.Duration // of an attempt

	broker          *aheadtest.Broker
	calls, poisoned atomic.Int32
	sent            int
}

func newService(t *testing.T, database *testdb.Database, db *sql.DB, opts ...deduplicator.Option) *service {
	t.Helper()
	s := &service{T: t, admin: database.Open(t), store: open(t, db, opts...), attempts: 1, timeout: patience}
	exec(t, s.admin, "CREATE TABLE entries (kind varchar(40))")
	return s
}

// router returns a router that is not running yet, or the error of a middleware's constructor.
func (s *service) router(m mode, handle func(ctx context.Context) error, opts ...middleware.PluginOption) (*message.Router, error) {
	s.broker = aheadtest.NewSingleShard()
	router, quiet := message.NewDefaultRouter(nil), middleware.Logger(watermill.NopLogger{})
	router.AddConsumerHandler("stock", "orders", s.broker, func(msg *message.Message) error {
		s.calls.Add(1)
		return handle(msg.Context())
	})
	entity, policy := ordering.FromMetadata("entity"), middleware.RetryPolicy{ImmediateAttempts: s.attempts}
	if m == asPlugin {
		policy.MaxAttempts = s.attempts
		router.AddMiddleware(watermillmw.Timeout(s.timeout))
		opts = append(opts, quiet, middleware.Retry(policy), middleware.KeepOrder(entity))
		router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), opts...))
		return router, nil
	}
	poison := routers.OwnPublisher(func(string, ...*message.Message) error { s.poisoned.Add(1); return nil })
	failures := must(middleware.NewFailureHandling(s.store, poison, s.broker, "poison", middleware.Retry(policy), quiet))(s)
	protection, err := middleware.NewDeduplication(s.store, deduplicator.FromUUID(), quiet)
	if m == asStaleOnly {
		protection, err = middleware.NewStaleRejection(s.store, entity, ordering.VersionFromMetadata("version"), quiet)
	}
	router.AddMiddleware(failures, watermillmw.Timeout(s.timeout), protection)
	return router, err
}

func (s *service) run(m mode, handle func(ctx context.Context) error, opts ...middleware.PluginOption) {
	s.Helper()
	routers.Run(s, must(s.router(m, handle, opts...))(s))
}

// send publishes the next events of one entity.
func (s *service) send(events int) {
	var messages []*message.Message
	for range events {
		s.sent++
		msg := message.NewMessage(strconv.Itoa(s.sent), nil)
		msg.Metadata = message.Metadata{"entity": "a", "version": msg.UUID}
		messages = append(messages, msg)
	}
	s.broker.Send(messages...)
}

// wantFailed waits for the acks of all events, and checks how many were poisoned or held.
func (s *service) wantFailed(want int) {
	s.Helper()
	s.broker.AwaitAcks(s)
	if got := int(s.poisoned.Load()) + count(s, s.admin, "SELECT COUNT(*) FROM held_messages"); got != want {
		s.Errorf("%d events are poisoned or held, want %d", got, want)
	}
}

func (s *service) wantEntries(want int, kind string) {
	s.Helper()
	testdb.Want(s, s.admin, want, "SELECT COUNT(*) FROM entries WHERE kind = '"+kind+"'")
}

// statements returns a handler that runs statements until one fails.
func statements(all ...string) func(context.Context) error {
	return func(ctx context.Context) error {
		for _, statement := range all {
			if _, err := middleware.Tx(ctx).ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	}
}

func enter(kind string) string { return "INSERT INTO entries VALUES ('" + kind + "')" }

// inEachMode runs a test in each mode, with an empty database for each.
func inEachMode(t *testing.T, driver testdb.Driver, test func(t *testing.T, m mode, database *testdb.Database)) {
	t.Helper()
	for _, m := range modes {
		t.Run(driver.Name+"/"+string(m), func(t *testing.T) {
			t.Parallel()
			test(t, m, testdb.Create(t, driver))
		})
	}
}
