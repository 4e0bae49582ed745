//go:build unix

package main

import (
	"errors"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/ports"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const page = "../../../../docs/start/adopting.md"

// program is one of the two services from which the page prints its samples.
type program struct {
	folder string
	metric string // counts the messages that wait for a repair

	// repaired brings back the failed event of stock-reserve, whose cause is gone.
	repaired func(r *rig)
}

var (
	withMiddlewares = program{folder: ".", metric: "idempotent_dead_letters", repaired: func(r *rig) {
		r.awaitLength(poisonQueue, 2)
		assert.Contains(r, r.runCommands(), "stock-audit", "the list names each dead letter's handler")
		r.awaitLength(poisonQueue, 1)
	}}
	withPlugin = program{folder: "withplugin", metric: "idempotent_held_messages", repaired: func(*rig) {}}
)

const poisonQueue = ".stock.poison_reserve"

// deploy is the place where a program runs.
type deploy struct {
	broker    services.Name
	hasQueues bool // The service has run there before it adopted the library.
	dsnOf     func(*testing.T, *testdb.Database) string
}

// The commands are those that the page prints. Only the topic gets another name.
func TestPrintedServicesApplyEventsOnceAndReportAndRepairAFailure(t *testing.T) {
	t.Parallel()
	deploys := map[string]deploy{
		"on an empty broker":              {broker: services.AMQP4, dsnOf: directDSN},
		"on its queues, behind PgBouncer": {broker: services.AMQP4, hasQueues: true, dsnOf: pgBouncerDSN},
	}
	if need.Long() {
		deploys["on its queues of RabbitMQ 3"] = deploy{broker: services.AMQP, hasQueues: true, dsnOf: directDSN}
	}
	for place, d := range deploys {
		t.Run("the middlewares "+place, func(t *testing.T) { followPage(t, withMiddlewares, d) })
		t.Run("the plugin "+place, func(t *testing.T) { followPage(t, withPlugin, d) })
	}
}

// printedSettings returns the settings that the page adds to the DSN.
func printedSettings(t *testing.T) url.Values {
	match := regexp.MustCompile("`(connect_timeout=.*?)`").FindStringSubmatch(manual.Read(t, page))
	require.NotNil(t, match, "the page has no setting for the DSN")
	return testdb.Must(url.ParseQuery(match[1]))(t)
}

func directDSN(t *testing.T, database *testdb.Database) string {
	for name, values := range printedSettings(t) {
		database = database.With(t, name, values[0])
	}
	return database.DSN
}

// pgBouncerDSN follows docs/operations/databases.md#pgbouncer.
func pgBouncerDSN(t *testing.T, database *testdb.Database) string {
	settings := printedSettings(t)
	settings.Set("default_query_exec_mode", "exec")
	return database.ThroughPgBouncer(t).DSN + "&" + settings.Encode()
}

func followPage(t *testing.T, p program, d deploy) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	testdb.Exec(t, db, "CREATE TABLE reservations (item text CONSTRAINT fault CHECK (item <> 'pear'))")
	testdb.Exec(t, db, `CREATE TABLE audit (
		item text CHECK (item <> 'plum'), lock_timeout text DEFAULT current_setting('lock_timeout'))`)
	r := newRig(t, services.Value(t, d.broker))
	r.declare(r.topic+".reserved", "mail")
	if d.hasQueues {
		r.declare(r.topic, "reserve", "audit")
	}
	stop := r.startService(p.folder+"/main.go", d.dsnOf(t, database))
	r.declare(r.topic, "reserve", "audit") // as an unconverted producer does at its start

	// Each handler fails on another event, so the command must tell their dead letters apart.
	r.publish("apple", "apple", "pear", "plum", "last")
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM reservations WHERE item = 'last'")
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM audit WHERE item = 'last'")
	app.Await(t, "both failed events in "+p.metric, func() bool { return r.sumOf(p.metric) == 2 })

	testdb.Exec(t, db, "ALTER TABLE reservations DROP CONSTRAINT fault")
	p.repaired(r)
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM reservations WHERE item = 'pear'")
	r.awaitLength(".reserved_mail", 4)

	logged := stop()
	assert.Equal(t, 2, strings.Count(logged, "Handler is protected"))
	assert.NotContains(t, logged, "Check the")
	testdb.Want(t, db, 4, "SELECT COUNT(*) FROM reservations")
	testdb.Want(t, db, 3, "SELECT COUNT(*) FROM audit WHERE lock_timeout = '10s'")
}

// rig has a service's surroundings. The names of its queues begin with topic.
type rig struct {
	*testing.T
	url, topic, metricsAddress string
	publisher                  *amqp.Publisher
	channel                    *amqp091.Channel
}

func newRig(t *testing.T, url string) *rig {
	r := &rig{T: t, url: url, topic: "orders-" + watermill.NewShortUUID(), metricsAddress: ports.Reserve(t)}
	config := amqp.NewDurablePubSubConfig(url, nil)
	config.Publish.ConfirmDelivery = true
	r.publisher = testdb.Must(amqp.NewPublisher(config, watermill.NopLogger{}))(t)
	r.channel = testdb.Must(r.publisher.Connection().Channel())(t)
	t.Cleanup(func() {
		for _, suffix := range []string{"_reserve", "_audit", ".reserved_mail", poisonQueue} {
			testdb.Must(r.channel.QueueDelete(r.topic+suffix, false, false, false))(t)
		}
		for _, suffix := range []string{"", ".reserved", ".stock.poison"} {
			assert.NoError(t, r.channel.ExchangeDelete(r.topic+suffix, false, false))
		}
		assert.NoError(t, r.publisher.Close())
	})
	return r
}

// declare creates a topic's queues with watermill-amqp's own subscriber.
func (r *rig) declare(topic string, suffixes ...string) {
	for _, suffix := range suffixes {
		config := amqp.NewDurablePubSubConfig(r.url, amqp.GenerateQueueNameTopicNameWithSuffix(suffix))
		subscriber := testdb.Must(amqp.NewSubscriber(config, watermill.NopLogger{}))(r)
		require.NoError(r, errors.Join(subscriber.SubscribeInitialize(topic), subscriber.Close()))
	}
}

// startService runs a program, and waits for its handlers. Stop shuts it down, and returns its log.
func (r *rig) startService(path, dsn string) (stop func() string) {
	source := strings.ReplaceAll(manual.Read(r.T, path), "orders", r.topic)
	binary := manual.Build(r.T, baseline.CurrentRoot(r), nil, map[string]string{"main.go": source})
	output := testdb.Must(os.Create(filepath.Join(r.TempDir(), "log")))(r)
	logged := func() string { return manual.Read(r.T, output.Name()) }
	service := exec.CommandContext(r.Context(), binary)
	service.Env = append(os.Environ(), "BROKER_URL="+r.url, "POSTGRES_DSN="+dsn, "METRICS_ADDRESS="+r.metricsAddress)
	service.Stderr = output
	require.NoError(r, errors.Join(service.Start(), output.Close()))
	r.Cleanup(func() {
		_ = service.Wait() // The service has been stopped, or the end of the test has killed it.
		r.Log(logged())
	})
	started := regexp.MustCompile(`Starting handler.* subscriber_name=stock-`) // An outbox has such a line too.
	app.Await(r.T, "both handlers", func() bool { return len(started.FindAllString(logged(), -1)) == 2 })
	return func() string {
		require.NoError(r, service.Process.Signal(syscall.SIGTERM))
		hanging := time.AfterFunc(2*time.Minute, func() { _ = service.Process.Kill() })
		defer hanging.Stop()
		require.NoError(r, service.Wait(), "waiting for the service to exit after SIGTERM")
		return logged()
	}
}

// sumOf adds up the series of one of the service's metrics.
func (r *rig) sumOf(metric string) (sum float64) {
	request := testdb.Must(http.NewRequestWithContext(r.Context(), http.MethodGet, "http://"+r.metricsAddress, nil))(r)
	response, err := http.DefaultClient.Do(request)
	require.NoError(r, err)
	text, err := io.ReadAll(response.Body)
	require.NoError(r, errors.Join(err, response.Body.Close()))
	for _, series := range regexp.MustCompile(`(?m)^`+metric+`\{.*\} (.*)$`).FindAllStringSubmatch(string(text), -1) {
		sum += testdb.Must(strconv.ParseFloat(series[1], 64))(r)
	}
	return sum
}

var printedCommands = regexp.MustCompile("(?s)```sh\ngo install (\\S+)@latest\n(.*?)```")

// runCommands builds the command that the page installs, and runs the rest of that block in a shell.
func (r *rig) runCommands() string {
	block := printedCommands.FindStringSubmatch(manual.Read(r.T, page))
	require.NotNil(r, block)
	bin := r.TempDir()
	baseline.Go(r, ".", "build", "-ldflags=-s", "-o", bin, block[1])

	script := regexp.MustCompile(`amqp://\S+`).ReplaceAllLiteralString(block[2], `"$1"`)
	script = strings.NewReplacer("orders", r.topic, "poisoned requeue", "poisoned requeue --yes").Replace(script)
	shell := exec.CommandContext(r.Context(), "sh", "-ec", script, "sh", r.url)
	shell.Env = append(os.Environ(), "PATH="+bin)
	output, err := shell.CombinedOutput()
	r.Logf("%s", output)
	require.NoError(r, err)
	return string(output)
}

// publish sends an event for each item, with the item as its id, order and payload.
func (r *rig) publish(items ...string) {
	for _, item := range items {
		event := message.NewMessage(watermill.NewUUID(), []byte(item))
		event.Metadata = message.Metadata{"event_id": item, "order_id": item}
		require.NoError(r, r.publisher.Publish(r.topic, event))
	}
}

func (r *rig) awaitLength(suffix string, want int) {
	r.Helper()
	app.Await(r.T, "the messages in "+r.topic+suffix, func() bool {
		return testdb.Must(r.channel.QueueDeclarePassive(r.topic+suffix, true, false, false, false, nil))(r).Messages == want
	})
}
