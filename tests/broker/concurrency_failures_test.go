package broker_test

import (
	"encoding/json"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

var (
	errAPI     = errors.New("the API has answered 503")
	errBadData = json.Unmarshal([]byte(`"one"`), new(int))
)

// The first message is delivered before the subscriber knows of the option.
func TestConcurrencyLetsOtherEntitiesPassAFirstMessageThatHangs(t *testing.T) {
	t.Parallel()
	others := 250 // more than the prefetch
	if need.Long() {
		others = 20_000
	}
	onEachSubscriber(t, func(t *testing.T, s server) {
		svc, release := newService(t, s, setUp{broker: broker.Config{HandlerTimeout: 15 * time.Minute}}), make(chan struct{})
		svc.publish(workload{entities: 1, eventsEach: 3})
		svc.start(func(msg *message.Message) error {
			if numberOf(msg) == 0 {
				svc.block(release)
			}
			return nil
		})
		svc.publish(workload{entities: others, eventsEach: 1})
		svc.awaitAtLeast(&svc.applied, others)
		testdb.Want(t, svc.db, 0, "SELECT COUNT(*) FROM effects WHERE entity = 'order-0'")

		close(release)
		svc.awaitAllEffects()
		require.LessOrEqual(t, svc.running.highest(), concurrency)
	})
}

func TestConcurrencyPoisonsNothingInADatabaseOutage(t *testing.T) {
	t.Parallel()
	const defaultPool, smallPool, placesInSmallPool = 0, 4, 3
	check := func(driver testdb.Driver, pool, places int) func(*testing.T, server) {
		return func(t *testing.T, s server) {
			var network *proxy.Proxy
			var failures atomic.Int64
			svc := newService(t, s, setUp{
				pool: pool, retry: middleware.RetryPolicy{MaxAttempts: 2, ImmediateBackoff: time.Millisecond},
				aroundAttempt: countFailures(&failures),
				database: testdb.Create(t, driver).Through(t, func(upstream string) string {
					network = proxy.New(t, upstream)
					return network.Address
				}),
			})
			svc.publish(workload{entities: 40, eventsEach: 2})
			beginOutage := sync.OnceFunc(func() { network.Refuse(true) })
			svc.start(func(msg *message.Message) error {
				if numberOf(msg) == 30 {
					beginOutage()
				}
				return nil
			})
			svc.awaitAtLeast(&failures, 25+3*(places+3)) // one for each entity that is left, and three for each slot and permit
			network.Refuse(false)
			svc.awaitAllEffects()
		}
	}
	t.Run("large pool", func(t *testing.T) {
		t.Parallel()
		onHalfOfSubscribers(t, 0, check(testdb.PGX, defaultPool, concurrency))
	})
	t.Run("pool of 4", func(t *testing.T) {
		t.Parallel()
		onHalfOfSubscribers(t, 1, check(testdb.PGX, smallPool, placesInSmallPool))
	})
	t.Run("pool of 4 on MySQL", func(t *testing.T) {
		t.Parallel()
		onOneSubscriber(t, ownKafka, check(testdb.MySQL, smallPool, placesInSmallPool))
	})
}

func countFailures(failures *atomic.Int64) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs, err := next(msg)
			if err != nil {
				failures.Add(1)
			}
			return outputs, err
		}
	}
}

// The backoff and the subscriber's CloseTimeout are longer than the Router's, which reports an error if it has to wait.
func TestConcurrencyShutsDownWithoutWaitingForAHundredBackoffs(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		const failing = 100
		var failures atomic.Int64
		svc := newService(t, s, setUp{
			broker: broker.Config{CloseTimeout: 45 * time.Second}, aroundAttempt: countFailures(&failures),
		})
		svc.publish(workload{entities: failing, eventsEach: 1})
		// These wait, because the shard has as many messages in flight as it may.
		svc.publish(workload{entities: 5, eventsEach: 2})
		stop := svc.start(func(*message.Message) error { return middleware.RetryAfter(errBadData, time.Minute) })
		svc.awaitAtLeast(&failures, failing)
		began := time.Now()
		stop()
		require.NoError(t, svc.subscriber.Close())
		t.Logf("the shutdown took %v", time.Since(began))
		require.EqualValues(t, failing, svc.calls.Load())

		svc.connect(s)
		svc.start(succeed)
		svc.awaitAllEffects()
	})
}

func TestConcurrencyKeepsAnEntityWaitingForAHandlerThatIgnoresItsContext(t *testing.T) {
	t.Parallel()
	check := func(with setUp) func(*testing.T, server) {
		return func(t *testing.T, s server) {
			svc, release := newService(t, s, with), make(chan struct{})
			var expired atomic.Int64
			// It warms the connections up, so that the timeout ends inside the handler.
			svc.publish(workload{entities: 1, eventsEach: 1})
			svc.start(func(msg *message.Message) error {
				if numberOf(msg) == 1 {
					svc.block(msg.Context().Done())
					expired.Add(1)
					svc.block(release)
				}
				return nil
			})
			svc.awaitAllEffects()
			svc.publish(workload{entities: 1, eventsEach: 3})
			svc.awaitAtLeast(&expired, 1)
			abandonedAt := time.Now().Add(4 * time.Second) // After 5 s the handler is abandoned, and its entity goes on.
			svc.publish(workload{entities: 30, eventsEach: 1})
			svc.awaitAtLeast(&svc.applied, 1+30)
			var overtakers int64
			row := svc.db.QueryRowContext(t.Context(), "SELECT COUNT(*) FROM effects WHERE entity = 'order-1'")
			require.NoError(t, row.Scan(&overtakers))
			require.True(t, overtakers+svc.poisoned.Load() == 0 || time.Now().After(abandonedAt), "the entity has not waited")

			close(release)
			svc.awaitEffectsExceptPoisoned(1)
			testdb.Want(t, svc.db, 0, "SELECT COUNT(*) FROM effects WHERE event = 1")
		}
	}
	t.Run("Timeout", func(t *testing.T) {
		t.Parallel()
		timeOutOne := func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if numberOf(msg) == 1 {
					return watermillmw.Timeout(time.Second)(next)(msg)
				}
				return next(msg)
			}
		}
		onOneSubscriber(t, ownAMQP, check(setUp{aroundAttempt: timeOutOne, retry: middleware.RetryPolicy{MaxAttempts: 2}}))
	})
	t.Run("HandlerTimeout", func(t *testing.T) {
		t.Parallel()
		onOneSubscriber(t, watermillKafka, check(setUp{broker: broker.Config{HandlerTimeout: 8 * time.Second}}))
	})
}
