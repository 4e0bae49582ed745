package telemetry_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/alerts"
)

// The payloads, which say what the handler does.
const (
	healthy   = "healthy"
	flaky     = "flaky" // The first attempt fails.
	failing   = "failing"
	permanent = "permanent"
	refused   = "refused" // The handler returns a message, although it has no outbox.
	waiting   = "waiting" // It needs an API, which can be down.
	slow      = "slow"    // It outlasts a scrape interval.
	hanging   = "hanging" // It lasts until its context ends.
	stale     = "stale"
)

const poisonTopic = "orders.stock.poison"

var quiet = middleware.Logger(watermill.NopLogger{})

// service runs in virtual time, so that its faults last as long as the alerts require.
type service struct {
	*testing.T
	*alerts.Recording
	db      *sql.DB
	protect func(*service)
	shard   *aheadtest.Broker // If protect sets it, the handler reads it instead of broker.

	isDatabaseDown atomic.Bool
	isAPIDown      atomic.Bool
	poisonQueue    poisonQueue
	attempted      sync.Map // by UUID

	// Each start replaces these.
	store    *deduplicator.Store
	router   *message.Router
	broker   *gochannel.GoChannel
	registry *prometheus.Registry
	report   middleware.ObserverOption
	stop     func()
}

func run(t *testing.T, protect, test func(*service)) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		s := &service{T: t, protect: protect}
		s.Recording = alerts.NewRecording(t, s.scrape)
		s.db = testdb.Hook(t, db, func(context.Context, sqlhook.Event) error {
			if s.isDatabaseDown.Load() {
				return sqlhook.ErrCut
			}
			return nil
		})
		s.start()
		test(s)
	})
}

func failureHandling(s *service) {
	s.router.AddMiddleware(
		must(middleware.NewFailureHandling(s.store, &s.poisonQueue, nil, poisonTopic, s.report, quiet))(s),
		must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), s.report, quiet))(s))
}

func watermillStack(s *service) {
	s.router.AddMiddleware(
		must(watermillmw.PoisonQueueWithFilter(&s.poisonQueue, poisonTopic, middleware.IsPoison))(s),
		watermillmw.Retry{
			MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3,
			ShouldRetry: func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
		}.Middleware,
		must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), s.report, quiet))(s))
}

func plugin(s *service) {
	s.router.AddPlugin(middleware.Deduplicate(s.store, deduplicator.FromUUID(), s.report, middleware.AnyOrder()))
}

func (s *service) start() {
	s.store = must(deduplicator.Open(s.Context(), s.db))(s)
	s.registry = prometheus.NewRegistry()
	reader := must(exporter.New(exporter.WithRegisterer(s.registry)))(s)
	s.report = telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil)
	s.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	s.router = message.NewDefaultRouter(watermill.NopLogger{})
	s.protect(s)
	var subscriber message.Subscriber = s.broker
	if s.shard != nil {
		subscriber = s.shard
	}
	s.router.AddHandler("stock", "orders", subscriber, "parcels", s.broker, s.handle)
	s.stop = routers.Run(s, s.router)
}

func (s *service) handle(msg *message.Message) ([]*message.Message, error) {
	_, isRetry := s.attempted.LoadOrStore(msg.UUID, true)
	switch payload := string(msg.Payload); {
	case payload == failing, payload == flaky && !isRetry:
		return nil, errors.New("no stock")
	case payload == permanent:
		return nil, middleware.Permanent(errors.New("no such product"))
	case payload == waiting && s.isAPIDown.Load():
		return nil, fmt.Errorf("%w: shipping API: 503", deduplicator.ErrUnavailable)
	case payload == slow:
		time.Sleep(20 * time.Second)
	case payload == stale:
		return nil, ordering.ErrStale
	case payload == refused:
		return []*message.Message{msg.Copy()}, nil
	}
	return nil, nil
}

// send publishes in the background, each message when the one before it is acked.
func (s *service) send(payloads ...string) (allAcked <-chan struct{}) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		for _, payload := range payloads {
			if err := s.broker.Publish("orders", message.NewMessage(watermill.NewUUID(), []byte(payload))); err != nil {
				s.Error(err)
			}
		}
	}()
	return done
}

func (s *service) scrape() string {
	response := httptest.NewRecorder()
	promhttp.HandlerFor(s.registry, promhttp.HandlerOpts{}).ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/", nil))
	require.Equal(s, http.StatusOK, response.Code, "%s", response.Body)
	return response.Body.String()
}

type poisonQueue struct {
	isDown atomic.Bool
	stored atomic.Int64
}

func (*poisonQueue) Close() error { return nil }

func (q *poisonQueue) Publish(_ string, messages ...*message.Message) error {
	if q.isDown.Load() {
		return errors.New("the queue is full")
	}
	time.Sleep(700 * time.Millisecond) // until the broker confirms
	q.stored.Add(int64(len(messages)))
	return nil
}

func must[V any](value V, err error) func(testing.TB) V { return testdb.Must(value, err) }
