package accounting_test

import (
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	// outage is longer than the 18 s for which Watermill's Retry keeps trying. Its documented settings suggest 9 s, but
	// with ShouldRetry, Watermill advances the backoff twice for each attempt.
	outage = 24 * time.Second

	// patience is how long a test waits while nothing changes.
	patience = 2 * time.Minute
)

// job is what one process of the service does.
type job struct {
	DSN, BrokerURL, Topic string

	Steps []string      // the names of excerpts, and of the service's own steps
	File  string        // the messages to produce
	Pause time.Duration // after each twentieth of them

	MetricsAddress string
}

// trial is one set-up on an empty broker, and on a database that has only the service's own tables.
type trial struct {
	*testing.T
	setup
	binary, topic string
	artifacts     string // a directory
	traffic       traffic

	broker          broker
	db              *sql.DB
	dsn, proxiedDSN string
	databaseProxy   *proxy.Proxy
	instances       []*child.Process // including those that have ended

	metricsAddress string
}

// eachSetup runs test in parallel for each set-up.
func eachSetup(t *testing.T, setups []setup, test func(*trial)) {
	services.Value(t, services.Postgres)
	binary := buildService(t, baseline.CurrentRoot(t), setups)
	for _, setup := range setups {
		t.Run(setup.String(), func(t *testing.T) {
			t.Parallel()
			test(newTrial(t, setup, binary))
		})
	}
}

func newTrial(test *testing.T, setup setup, binary string) *trial {
	t := &trial{T: test, setup: setup, binary: binary, topic: "orders-" + rand.Text()[:12], artifacts: test.ArtifactDir()}
	database := testdb.Create(t, testdb.PGX)
	t.db, t.dsn = database.Open(t), database.DSN
	t.proxiedDSN = database.Through(t, func(upstream string) string {
		t.databaseProxy = proxy.New(t, upstream)
		return t.databaseProxy.Address
	}).DSN
	testdb.Exec(t, t.db, string(must(os.ReadFile("testdata/schema.sql"))(t)))
	switch t.server {
	case services.Kafka:
		t.broker = newKafka(test, t.topic)
	case services.Postgres:
		t.broker.keepsHistory = true
		t.broker.poisoned = func() [][]byte {
			return column[[]byte](t, "SELECT payload FROM sqlshard_messages WHERE topic LIKE '%.poison'")
		}
	default:
		t.broker = newRabbitMQ(test, t.server, t.topic, t.clients.existingQueue)
	}
	t.Cleanup(func() {
		log := t.stopAll()
		t.keep("service", strings.Join(log, "\n"))
		if t.Failed() {
			for _, line := range log[max(0, len(log)-100):] {
				t.Logf("%.400s", line)
			}
		}
	})
	return t
}

// keep saves a program's output for go test -artifacts.
func (t *trial) keep(program, output string) {
	require.NoError(t, os.WriteFile(filepath.Join(t.artifacts, program+".log"), []byte(output), 0o600))
}

// start starts an instance. Only instances go through the proxies.
func (t *trial) start() *child.Process { return t.startAs(t.binary, t.setup) }

func (t *trial) startAs(binary string, setup setup) *child.Process {
	var steps []string
	for _, excerpt := range setup.excerpts() {
		steps = append(steps, excerpt.Name)
	}
	instance := child.SpawnBinary(t.T, binary, job{
		DSN: t.proxiedDSN, BrokerURL: t.broker.proxiedURL, Topic: t.topic, MetricsAddress: t.metricsAddress,
		Steps: append(steps, "consume"),
	})
	t.instances = append(t.instances, instance)
	awaitLine(instance, "running")
	return instance
}

// stopAll kills the instances, and returns the lines that they have logged.
func (t *trial) stopAll() (log []string) {
	for _, instance := range t.instances {
		instance.Kill()
		log = append(log, strings.Split(instance.Stderr(), "\n")...)
	}
	return log
}

// startTool starts a process that has the set-up's store and clients, and ends after the job's steps.
func (t *trial) startTool(j job) (wait func()) {
	j.DSN, j.BrokerURL, j.Topic = t.dsn, t.broker.url, t.topic
	j.Steps = append([]string{t.store.Name, t.clients.Name}, j.Steps...)
	tool := child.SpawnBinary(t.T, t.binary, j)
	t.Cleanup(tool.Kill)
	return func() { awaitLine(tool, "done") }
}

func awaitLine(process *child.Process, want string) {
	process.Await(want, func(line string) bool { return line == want })
}

func (t *trial) send(events ...event) { t.startSending(events, 0)() }

// startSending plants the events' faults, and publishes the events with the set-up's publisher.
func (t *trial) startSending(events []event, pause time.Duration) (wait func()) {
	var messages []*message.Message
	var products []string
	for _, e := range events {
		msg := e.message()
		messages, products = append(messages, msg), append(products, string(msg.Payload))
		if e.fault != healthy {
			testdb.Exec(t, t.db, "INSERT INTO faults VALUES ($1, $2) ON CONFLICT DO NOTHING", e.id, string(e.fault))
		}
		if e.fault == flaky {
			testdb.Exec(t, t.db, fmt.Sprint("CREATE SEQUENCE IF NOT EXISTS attempts_", e.id))
		}
	}
	testdb.Exec(t, t.db, "INSERT INTO stock SELECT unnest($1::text[]) EXCEPT SELECT product FROM stock", products)
	j := job{Steps: []string{"produce"}, File: filepath.Join(t.TempDir(), "messages.json"), Pause: pause}
	if t.protection.hasProducer {
		j.Steps = []string{t.protection.Name, "produce"}
	}
	require.NoError(t, os.WriteFile(j.File, must(json.Marshal(messages))(t), 0o600))
	return t.startTool(j)
}

// await waits until problem returns nil. It gives up when the problem has stayed the same for too long.
func (t *trial) await(problem func() error) {
	t.Helper()
	last, since := "", time.Now()
	for err := problem(); err != nil; err = problem() {
		if err.Error() != last {
			last, since = err.Error(), time.Now()
		}
		if time.Since(since) > patience {
			t.Fatal(err)
		}
		// Each look into a quorum queue uses up one of its messages' 20 deliveries, so the pauses grow.
		time.Sleep(200*time.Millisecond + time.Since(since)/2)
	}
}

func column[V any](t *trial, query string) (values []V) {
	rows := must(t.db.QueryContext(t.Context(), query))(t)
	defer rows.Close()
	for rows.Next() {
		var value V
		require.NoError(t, rows.Scan(&value))
		values = append(values, value)
	}
	require.NoError(t, rows.Err())
	return values
}

func must[V any](value V, err error) func(testing.TB) V { return testdb.Must(value, err) }
