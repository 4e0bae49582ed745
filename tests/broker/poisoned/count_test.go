package poisoned_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	countGauge  = "idempotent.dead_letters"
	expiryGauge = "idempotent.dead_letters.expiry.timestamp"
	absent      = -1

	notCounted = "Dead letters are not counted"
)

// instance is one process of a service with telemetry. Its rig has clients of its own.
type instance struct {
	*rig
	meters *metric.ManualReader
	log    *logText
	router *message.Router
	stop   func()
}

type logText struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logText) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func (l *logText) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// newInstance returns an instance that has neither middlewares nor handlers.
func (r *rig) newInstance() *instance {
	own := *r
	in := &instance{rig: &own, meters: metric.NewManualReader(), log: &logText{}}
	in.logger = watermill.NewSlogLogger(slog.New(slog.NewTextHandler(in.log, nil)))
	var err error
	in.publisher, in.subscriber, err = in.connect()
	require.NoError(r, err)
	r.Cleanup(func() { require.NoError(r, errors.Join(in.subscriber.Close(), in.publisher.Close())) })
	in.router = message.NewDefaultRouter(in.logger)
	return in
}

func (in *instance) report() middleware.FailureOption {
	return telemetry.Report(metric.NewMeterProvider(metric.WithReader(in.meters)), nil)
}

func (in *instance) addFailureHandling(opts ...middleware.FailureOption) {
	store := testdb.Must(deduplicator.Open(in.Context(), testdb.Open(in, testdb.SQLite), deduplicator.MinimalTables()))(in)
	opts = append(opts, middleware.Logger(in.logger))
	in.router.AddMiddleware(testdb.Must(middleware.NewFailureHandling(store, in.publisher, in.subscriber, in.poisonTopic, opts...))(in))
}

func doNothing(*message.Message) error { return nil }

// startInstance runs an instance whose one handler succeeds.
func (r *rig) startInstance() *instance { return r.newInstance().start() }

func (in *instance) start() *instance {
	in.addFailureHandling(in.report())
	in.router.AddConsumerHandler("reserve", in.topic, in.subscriber, doNothing)
	in.stop = routers.Run(in, in.router)
	return in
}

func (in *instance) ready() error {
	return in.subscriber.(interface {
		Ready(ctx context.Context) error
	}).Ready(in.Context())
}

// gauge returns the value of the poison topic's series, or absent.
func (in *instance) gauge(name string) int64 {
	in.Helper()
	var data metricdata.ResourceMetrics
	require.NoError(in, in.meters.Collect(in.Context(), &data))
	for _, scope := range data.ScopeMetrics {
		for _, m := range scope.Metrics {
			if gauge, isGauge := m.Data.(metricdata.Gauge[float64]); isGauge && m.Name == name {
				require.Len(in, gauge.DataPoints, 1)
				topic, _ := gauge.DataPoints[0].Attributes.Value("poison_topic")
				require.Equal(in, in.poisonTopic, topic.AsString())
				return int64(gauge.DataPoints[0].Value)
			}
		}
	}
	return absent
}

// firstCount waits for the gauge to appear.
func (in *instance) firstCount() int64 {
	in.Helper()
	in.await("a count of dead letters", func() bool { return in.gauge(countGauge) != absent })
	return in.gauge(countGauge)
}

// awaitNoCount waits for the log line that explains a missing count.
func (in *instance) awaitNoCount(cause string) {
	in.Helper()
	in.await("the log line", func() bool { return in.gauge(countGauge) == absent && strings.Contains(in.log.String(), notCounted) })
	require.Regexp(in, `level=INFO msg="`+notCounted+`".*`+cause, in.log.String())
	require.Equal(in, 1, strings.Count(in.log.String(), notCounted))
	require.EqualValues(in, absent, in.gauge(expiryGauge))
}

func withUUIDs(uuids ...string) func(broker.DeadLetter) bool {
	return func(letter broker.DeadLetter) bool { return slices.Contains(uuids, letter.Message.UUID) }
}

func (r *rig) discard(selects func(broker.DeadLetter) bool) int {
	r.Helper()
	return testdb.Must(r.poisonQueue().Discard(r.Context(), selects, broker.RepairOptions{}))(r)
}

func TestNewInstanceCountsTheDeadLettersThatItsGroupHasNotRemoved(t *testing.T) {
	on(t, []setUp{shardsOn3, quorumOn4, kafka, {services.Kafka, config}}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		if r.isKafka() {
			r.configure("retention.ms", "86400000")
		}
		mail := r.otherGroup("mail")
		require.NoError(r, mail.subscriber.SubscribeInitialize(r.poisonTopic))
		r.poisonEachCharacter("1234567")
		require.Equal(r, 3, r.discard(withUUIDs("1", "4", "6")))

		stock, other := r.startInstance(), mail.startInstance()
		require.EqualValues(r, 4, stock.firstCount())
		require.EqualValues(r, 7, other.firstCount())
		require.Equal(r, r.isKafka(), stock.gauge(expiryGauge) != absent)

		stock.stop()
		require.EqualValues(r, absent, stock.gauge(countGauge))
	})
}

// Each step waits for the next count, which takes up to a minute.
func TestCountOfThreeInstancesFollowsTheList(t *testing.T) {
	skipUnlessLong(t)
	onSetUps(t, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		var isRepaired atomic.Bool
		var calls atomic.Int64
		start := func() *instance {
			in := r.newInstance()
			in.addFailureHandling(in.report())
			reader := in.subscriber
			if opened, isOpened := reader.(*broker.Subscriber); isOpened { // Config.Group then reads nothing.
				reader = testdb.Must(opened.ForGroup(r.group + "-status"))(r)
			}
			in.router.AddConsumerHandler("reserve", r.topic, reader, func(*message.Message) error {
				defer calls.Add(1)
				if isRepaired.Load() {
					return nil
				}
				return middleware.Permanent(errBroken)
			})
			in.stop = routers.Run(in, in.router)
			return in
		}
		instances := []*instance{start(), start(), start()}
		// On RabbitMQ, only one of the instances counts.
		awaitCount := func(want int64, after string) {
			r.await(fmt.Sprintf("a count of %d after %s", want, after), func() bool {
				counts := map[int64]bool{absent: true}
				for _, in := range instances {
					counts[in.gauge(countGauge)] = true
				}
				return counts[want] && len(counts) == 2
			})
			require.Len(r, r.list(r.poisonTopic), int(want), after)
		}
		requeue := func(uuids ...string) {
			before := calls.Load()
			options := broker.RepairOptions{AllGroups: r.isKafka(), AnyOrder: true}
			require.Len(r, uuids, testdb.Must(r.poisonQueue().Requeue(r.Context(), withUUIDs(uuids...), options))(r))
			r.await("the requeued events", func() bool { return calls.Load() >= before+int64(len(uuids)) })
		}

		r.await("the instances to share the topic", func() bool {
			return !slices.ContainsFunc(instances, func(in *instance) bool { return in.ready() != nil })
		})
		for i := range 20 {
			require.NoError(r, r.publisher.Publish(r.topic, event(strconv.Itoa(i), "order-"+strconv.Itoa(i))))
		}
		awaitCount(20, "a burst")

		for i, in := range instances {
			in.stop()
			instances[i] = start()
		}
		awaitCount(20, "a restart")

		isRepaired.Store(true)
		requeue("0", "1", "2", "3")
		awaitCount(16, "a partial requeue")

		require.Equal(r, 4, r.discard(withUUIDs("6", "9", "13", "19")))
		awaitCount(12, "a scattered discard")

		isRepaired.Store(false)
		requeue("7", "12")
		require.Equal(r, 1, r.discard(withUUID("15"))) // Otherwise the previous count would do.
		awaitCount(11, "a requeue that fails again")

		require.Equal(r, 11, r.discard(nil))
		awaitCount(0, "the last discard")
		for _, in := range instances {
			require.EqualValues(r, absent, in.gauge(expiryGauge))
			require.NotContains(r, in.log.String(), notCounted)
		}
	})
}

// After resharding, a second client can have all handlers.
func TestSubscriberWithoutHandlersSaysThatItDoesNotCount(t *testing.T) {
	skipUnlessLong(t)
	on(t, []setUp{shardsOn4}, func(r *rig) {
		r.createAndPoison1234()
		in := r.newInstance()
		in.addFailureHandling(in.report())
		in.router.AddConsumerHandler("reserve", r.topic, r.service("stock-16", r.url).subscriber, doNothing)
		routers.Run(r, in.router)
		in.awaitNoCount("reads no topic")
	})
}
