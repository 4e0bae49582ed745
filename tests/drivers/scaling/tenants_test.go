// Package scaling_test runs examples/tenants on Kafka and two PostgreSQL servers.
package scaling_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"database/sql"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	orders  = 20
	timeout = 3 * time.Minute
)

func TestDatabaseOutageStopsOnlyItsTenant(t *testing.T) {
	t.Parallel()
	brokerURL := "kafka://" + services.Value(t, services.Kafka)
	failing, healthy := newTenant(t), newTenant(t)
	binary := filepath.Join(t.TempDir(), "tenants")
	out, err := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-s", "-o", binary, "../../../examples/tenants").CombinedOutput()
	require.NoError(t, err, "%s", out)
	metricsURL, stopService := startService(t, binary, brokerURL, failing, healthy)
	stopLoad := startLoad(t, brokerURL, failing, healthy)
	failing.awaitProgress(t)

	// The running service survives the outage and keeps reporting both stores.
	require.NoError(t, failing.server.Kill())
	healthy.awaitProgress(t)
	metrics := scrape(t, metricsURL)
	require.Contains(t, metrics, `store="`+healthy.name+`"`)
	require.Contains(t, metrics, `store="`+failing.name+`"`)
	require.NoError(t, failing.server.Start(t.Context()))
	failing.awaitProgress(t)

	// A service that starts during an outage serves the other tenant, and later both.
	require.NoError(t, failing.server.Kill())
	stopService()
	startService(t, binary, brokerURL, failing, healthy)
	healthy.awaitProgress(t)
	require.NoError(t, failing.server.Start(t.Context()))
	failing.awaitProgress(t)

	rounds := stopLoad()
	failing.awaitAllOnceAndInOrder(t, rounds)
	healthy.awaitAllOnceAndInOrder(t, rounds)
	t.Logf("verified %d events per tenant", rounds*orders)
}

type tenant struct {
	name   string
	server *services.Instance
	db     *sql.DB
}

func newTenant(t *testing.T) tenant {
	t.Helper()
	server := services.NewInstance(t, services.Postgres)
	db := (&testdb.Database{Driver: testdb.PGX, DSN: server.Value()}).Open(t)
	db.SetMaxIdleConns(0) // An idle connection would be dead after a kill.
	testdb.Exec(t, db, "CREATE TABLE history (number bigserial PRIMARY KEY, order_id text, event text)")
	return tenant{name: rand.Text(), server: server, db: db}
}

func (n tenant) topic() string { return "orders." + n.name }

// awaitProgress waits until TENANT_EVENTS more events have taken effect.
func (n tenant) awaitProgress(t *testing.T) {
	t.Helper()
	const query = "SELECT count(*) FROM history"
	n.await(t, testdb.Count(t, n.db, query)+int(env.Number(t, "TENANT_EVENTS", 200)), query)
}

func (n tenant) await(t *testing.T, atLeast int, query string) {
	t.Helper()
	deadline := time.Now().Add(timeout)
	for testdb.Count(t, n.db, query) < atLeast {
		require.True(t, time.Now().Before(deadline), "%s has not reached %d", query, atLeast)
		time.Sleep(100 * time.Millisecond)
	}
}

// awaitAllOnceAndInOrder checks that each of the tenant's own orders gets exactly the events 1 to rounds, in that order.
func (n tenant) awaitAllOnceAndInOrder(t *testing.T, rounds int) {
	t.Helper()
	n.await(t, orders, "SELECT count(DISTINCT order_id) FROM history WHERE event::int = "+strconv.Itoa(rounds))
	testdb.Want(t, n.db, rounds*orders, "SELECT count(*) FROM history")
	require.Zero(t, testdb.Count(t, n.db, `
		SELECT count(*) FROM (SELECT *, row_number() OVER (PARTITION BY order_id ORDER BY number) AS n FROM history) h
		WHERE event::int <> n OR NOT starts_with(order_id, $1)`, n.name))
}

// events returns one event for each order. Tenants use the same event ids, which must not make them duplicates.
func (n tenant) events(round int) []*message.Message {
	events := make([]*message.Message, orders)
	for order := range events {
		msg := message.NewMessage(watermill.NewUUID(), []byte(strconv.Itoa(round)))
		msg.Metadata.Set("order_id", n.name+strconv.Itoa(order))
		msg.Metadata.Set("event_id", strconv.Itoa(round*orders+order))
		events[order] = msg
	}
	return events
}

// startLoad publishes rounds of events, each preceded by duplicates of older ones. Stop returns the number of rounds.
func startLoad(t *testing.T, brokerURL string, tenants ...tenant) (stop func() int) {
	t.Helper()
	config := broker.Config{Key: ordering.FromMetadata("order_id"), Topics: map[string][]string{}}
	for _, n := range tenants {
		config.Topics[n.topic()] = []string{"history." + n.name}
	}
	publisher, _, err := broker.Open(brokerURL, config, nil)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	rounds := 0
	running.Go(func() {
		for ctx.Err() == nil {
			rounds++
			for _, n := range tenants {
				duplicates := n.events(max(1, rounds/2))[:orders/4]
				assert.NoError(t, publisher.Publish(n.topic(), append(duplicates, n.events(rounds)...)...))
			}
			time.Sleep(100 * time.Millisecond)
		}
		assert.NoError(t, publisher.Close())
	})
	stop = func() int {
		cancel()
		running.Wait()
		return rounds
	}
	t.Cleanup(func() { stop() })
	return stop
}

func startService(t *testing.T, binary, brokerURL string, tenants ...tenant) (metricsURL string, stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	service := exec.CommandContext(ctx, binary, "-metrics", "127.0.0.1:0")
	service.Env = append(os.Environ(), "BROKER_URL="+brokerURL)
	for _, n := range tenants {
		service.Args = append(service.Args, n.name)
		service.Env = append(service.Env, "DSN_"+n.name+"="+n.server.Value())
	}
	service.Cancel = func() error { return service.Process.Signal(syscall.SIGTERM) }
	service.WaitDelay = timeout
	service.Stderr = t.Output()
	stdout, err := service.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, service.Start())
	stop = sync.OnceFunc(func() {
		cancel()
		assert.ErrorIs(t, service.Wait(), context.Canceled, "the service must exit with status 0")
	})
	t.Cleanup(stop)
	hanging := time.AfterFunc(timeout, func() { _ = service.Process.Kill() })
	defer hanging.Stop()
	metricsURL, err = bufio.NewReader(stdout).ReadString('\n')
	require.NoError(t, err, "waiting for the service to print its address")
	return strings.TrimSpace(metricsURL), stop
}

func scrape(t *testing.T, url string) string {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	require.NoError(t, err)
	response, err := (&http.Client{Timeout: timeout}).Do(request)
	require.NoError(t, err)
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode, "%s", body)
	return string(body)
}
