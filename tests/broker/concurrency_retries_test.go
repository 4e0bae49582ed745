package broker_test

import (
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

var (
	errAPIIsDown = fmt.Errorf("%w: %w", deduplicator.ErrUnavailable, errAPI)

	// manyAttempts poisons nothing within a test's time.
	manyAttempts = middleware.RetryPolicy{MaxAttempts: 100, ImmediateBackoff: 100 * time.Millisecond}
)

// api fails some events until it is up.
type api struct {
	err      error
	isNeeded func(event int) bool
	isUp     atomic.Bool
	failures atomic.Int64
}

func (a *api) call(msg *message.Message) error {
	if a.isUp.Load() || !a.isNeeded(numberOf(msg)) {
		return nil
	}
	a.failures.Add(1)
	return a.err
}

// whileWaitingOrFailing runs a test with an error that makes messages wait, and with one that counts. Each subscriber
// gets one of the errors, and in the long form both.
func whileWaitingOrFailing(t *testing.T, test func(t *testing.T, s server, err error)) {
	t.Parallel()
	for row, c := range []struct {
		name string
		err  error
	}{{"waiting", errAPIIsDown}, {"failing", errAPI}} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			onHalfOfSubscribers(t, row, func(t *testing.T, s server) { test(t, s, c.err) })
		})
	}
}

func throughProxy(t testing.TB, s server) (server, *proxy.Proxy) {
	address, start := testdb.Must(url.Parse(s.url))(t), proxy.New
	if address.Scheme == "kafka" {
		start = proxy.NewKafka
	}
	network := start(t, address.Host)
	address.Host = network.Address
	return server{url: address.String(), watermill: s.watermill}, network
}

// After each of these incidents the failed messages come first, and they have no permits.
func TestConcurrencyRunsHealthyEventsAfterADeployACutAndAJoin(t *testing.T) {
	whileWaitingOrFailing(t, func(t *testing.T, s server, err error) {
		const failing, healthy = 6 * concurrency, 12
		svc := newService(t, s, setUp{broker: broker.Config{Shards: 2}, retry: manyAttempts})
		svc.mayOverlap = true
		carrier := &api{err: err, isNeeded: func(event int) bool { return event < failing }}
		healthyEventsRun := func() {
			svc.publish(workload{entities: healthy, eventsEach: 1})
			testdb.Await(t, svc.db, svc.published-failing, "SELECT COUNT(*) FROM effects")
		}
		svc.publish(workload{entities: failing, eventsEach: 1})
		stop := svc.start(carrier.call)
		healthyEventsRun()
		svc.awaitAtLeast(&carrier.failures, 1)

		stop()
		require.NoError(t, svc.subscriber.Close())
		proxied, network := throughProxy(t, s)
		_, svc.subscriber = openWithLogger(t, proxied, svc.setUp.broker, svc.log)
		svc.start(carrier.call)
		healthyEventsRun()

		require.Positive(t, network.Bytes.Load(), "the subscriber does not connect through the proxy")
		network.Cut()
		healthyEventsRun()

		var secondCalls atomic.Int64
		svc.connect(s)
		svc.start(func(msg *message.Message) error {
			secondCalls.Add(1)
			return carrier.call(msg)
		})
		svc.awaitAtLeast(&secondCalls, concurrency)
		healthyEventsRun()

		carrier.isUp.Store(true)
		svc.awaitAllEffects()
		require.Empty(t, svc.log.linesWith("NewDeduplication"))
	})
}

func TestConcurrencyRunsHealthyEventsWhileOneInThreeFails(t *testing.T) {
	whileWaitingOrFailing(t, func(t *testing.T, s server, err error) {
		svc := newService(t, s, setUp{retry: manyAttempts})
		carrier := &api{err: err, isNeeded: func(event int) bool { return event%3 == 0 }}
		svc.publish(workload{entities: 120, eventsEach: 1})
		svc.start(carrier.call)
		svc.awaitAtLeast(&svc.applied, 80)
		svc.awaitAtLeast(&carrier.failures, 1)
		carrier.isUp.Store(true)
		svc.awaitAllEffects()
	})
}

func TestConcurrencyRunsHealthyEventsWhileRetriesHang(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		const hanging = 2 * concurrency
		svc, release := newService(t, s, setUp{}), make(chan struct{})
		var retries atomic.Int64
		svc.publish(workload{entities: hanging, eventsEach: 1})
		svc.start(func(msg *message.Message) error {
			switch {
			case numberOf(msg) >= hanging:
			case middleware.Attempt(msg.Context()) == 1:
				time.Sleep(1100 * time.Millisecond)
				return errAPI
			default:
				retries.Add(1)
				svc.block(release)
			}
			return nil
		})
		svc.awaitAtLeast(&retries, concurrency/2)
		svc.publish(workload{entities: 40, eventsEach: 1})
		svc.awaitAtLeast(&svc.applied, 40)
		require.EqualValues(t, concurrency/2, retries.Load())
		close(release)
		svc.awaitAllEffects()
	})
}

// Each retry slot and each permit lets one message go through a round of attempts, which ends with its dead letter.
func TestConcurrencyPoisonsFewMessagesPerRoundWhileAnAPIIsDown(t *testing.T) {
	t.Parallel()
	for row, c := range []struct {
		name                     string
		healthyBefore, failEvery int
	}{
		{"all fail", 0, 1},
		{"half fail", 0, 2},
		{"all fail after many successes", 20*concurrency + 9, 1}, // The last successes, which may end late, earn no permit.
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			onHalfOfSubscribers(t, row, func(t *testing.T, s server) {
				svc := newService(t, s, setUp{broker: broker.Config{Shards: 2}, retry: threeAttempts})
				var inRound gauge
				svc.start(func(msg *message.Message) error {
					if numberOf(msg) < c.healthyBefore || numberOf(msg)%c.failEvery != 0 {
						return nil
					}
					countRound(&inRound, msg)
					return errAPI
				})
				svc.publish(workload{entities: c.healthyBefore, eventsEach: 1})
				svc.awaitAllEffects()

				const failing = 4 * concurrency
				svc.publish(workload{entities: failing * c.failEvery, eventsEach: 1})
				svc.awaitEffectsExceptPoisoned(failing)
				saved, earned := min(c.healthyBefore/10, concurrency), failing*(c.failEvery-1)/10
				t.Logf("the largest round had %d dead letters", inRound.highest())
				require.LessOrEqual(t, inRound.highest(), concurrency+saved+earned)
			})
		})
	}
}

var threeAttempts = middleware.RetryPolicy{MaxAttempts: 3, ImmediateBackoff: 100 * time.Millisecond}

// countRound counts the messages that are between their first retry and their last one, under threeAttempts.
func countRound(inRound *gauge, msg *message.Message) {
	switch middleware.Attempt(msg.Context()) {
	case 2:
		inRound.add(1)
	case 3:
		inRound.add(-1)
	}
}

func TestConcurrencyPoisonsFewMessagesPerRoundWhileTheirParentRowsAreMissing(t *testing.T) {
	t.Parallel()
	for name, driver := range map[string]testdb.Driver{"PostgreSQL": testdb.PGX, "MySQL": testdb.MySQL, "SQLite": testdb.SQLite} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onOneSubscriber(t, ownAMQP, func(t *testing.T, s server) {
				database := testdb.Create(t, driver)
				if name == "SQLite" {
					database.DSN += "&_pragma=foreign_keys(1)"
				}
				svc := newService(t, s, setUp{database: database, retry: threeAttempts})
				testdb.Exec(t, svc.db, "CREATE TABLE customers (id integer PRIMARY KEY)")
				testdb.Exec(t, svc.db, "CREATE TABLE orders (customer integer, FOREIGN KEY (customer) REFERENCES customers (id))")
				var inRound gauge
				svc.publish(workload{entities: 4 * concurrency, eventsEach: 1})
				svc.start(func(msg *message.Message) error {
					countRound(&inRound, msg)
					_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO orders VALUES (1)")
					return err
				})
				svc.awaitEffectsExceptPoisoned(4 * concurrency)
				require.LessOrEqual(t, inRound.highest(), concurrency)
			})
		})
	}
}

// One entity's events fill the prefetch, which is counted in messages on RabbitMQ and in bytes on Kafka.
func TestLogNamesTheEntityThatWaitsAndFillsItsShard(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{})
		carrier := &api{err: errAPIIsDown, isNeeded: func(int) bool { return true }}
		if strings.HasPrefix(s.url, "kafka") {
			svc.payload = make([]byte, 50<<10)
		}
		svc.publish(workload{entities: 1, eventsEach: 110})
		svc.start(carrier.call)

		waits := svc.awaitLine("Message waits")
		require.EqualError(t, waits.Err, errAPI.Error())
		require.Subset(t, waits.Fields, map[string]string{"entity": "order-0", "key": "0", "source": "handler"})
		require.Contains(t, waits.Fields["longest_waiting"], "order-0 (")
		full := svc.awaitLine("Shard is full")
		require.Subset(t, full.Fields, map[string]string{"entity": "order-0", "handler": "stock"})
		require.Contains(t, full.Fields["limit"], "prefetch")

		carrier.isUp.Store(true)
		svc.awaitAllEffects()
	})
}

func (s *service) awaitLine(title string) logs.Entry {
	s.t.Helper()
	find := func() int { return slices.IndexFunc(s.log.Errors(), func(e logs.Entry) bool { return e.Msg == title }) }
	require.Eventually(s.t, func() bool { return find() >= 0 }, 2*patience, 100*time.Millisecond, "no line says %q", title)
	return s.log.Errors()[find()]
}

func TestConcurrencyWithoutDeduplicationWarnsWhereAShutdownRepeatsEvents(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		svc := newService(t, s, setUp{withoutDeduplication: true})
		carrier := &api{err: errAPIIsDown, isNeeded: func(event int) bool { return event == 0 }}
		svc.publish(workload{entities: 5, eventsEach: 1})
		stop := svc.start(carrier.call)
		svc.awaitAtLeast(&svc.applied, 4)
		svc.awaitAtLeast(&carrier.failures, 1)
		stop()
		require.NoError(t, svc.subscriber.Close())
		if strings.HasPrefix(s.url, "kafka") {
			svc.requireWarning("NewDeduplication")
		} else {
			require.Empty(t, svc.log.linesWith("NewDeduplication"))
		}
	})
}
