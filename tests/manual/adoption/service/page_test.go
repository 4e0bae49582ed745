//go:build unix

package main

import (
	"bytes"
	"net/url"
	"os"
	"os/exec"
	"regexp"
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
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const page = "../../../../docs/start/adopting.md"

// The program and the commands are those that the page prints. Only the topic gets another name.
func TestPrintedServiceAppliesEventsOnceAndItsDeadLetterIsRequeued(t *testing.T) {
	t.Run("RabbitMQ 4", func(t *testing.T) { followPage(t, services.Value(t, services.AMQP4), directDSN) })
	if need.Long() {
		t.Run("RabbitMQ 3", func(t *testing.T) { followPage(t, services.Value(t, services.AMQP), directDSN) })
	}
}

func TestPrintedServiceRunsBehindPgBouncer(t *testing.T) {
	followPage(t, services.Value(t, services.AMQP4), pgBouncerDSN)
}

// printedSettings returns the settings of the page's DSN.
func printedSettings(t *testing.T) url.Values {
	match := regexp.MustCompile(`export POSTGRES_DSN='(.*)'`).FindStringSubmatch(manual.Read(t, page))
	require.NotNil(t, match, "the page has no DSN")
	return testdb.Must(url.Parse(match[1]))(t).Query()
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

func followPage(t *testing.T, brokerURL string, dsnOf func(*testing.T, *testdb.Database) string) {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	testdb.Exec(t, db, "CREATE TABLE reservations (item text CONSTRAINT fault CHECK (item <> 'pear'))")
	testdb.Exec(t, db, `CREATE TABLE audit (
		item text CHECK (item <> 'plum'), lock_timeout text DEFAULT current_setting('lock_timeout'))`)
	r := newRig(t, brokerURL)
	stop := r.startService(dsnOf(t, database))

	// Each handler fails on another event, so the command must tell their dead letters apart.
	r.publish("apple", "apple", "pear", "plum", "last")
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM reservations WHERE item = 'last'")
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM audit WHERE item = 'last'")
	r.awaitLength(".stock.poison", 2)

	testdb.Exec(t, db, "ALTER TABLE reservations DROP CONSTRAINT fault")
	assert.Contains(t, r.runCommands(), "stock-audit", "the list names each dead letter's handler")
	testdb.Await(t, db, 1, "SELECT COUNT(*) FROM reservations WHERE item = 'pear'")
	r.awaitLength(".stock.poison", 1)
	r.awaitLength(".reserved_mail", 4)

	logged := stop()
	assert.Equal(t, 2, strings.Count(logged, "Handler is protected"))
	assert.NotContains(t, logged, "Check the")
	testdb.Want(t, db, 4, "SELECT COUNT(*) FROM reservations")
	testdb.Want(t, db, 3, "SELECT COUNT(*) FROM audit WHERE lock_timeout = '10s'")
}

// rig has the queues of a service that ran before it adopted the library. Their names begin with topic.
type rig struct {
	*testing.T
	url, topic string
	publisher  *amqp.Publisher
	channel    *amqp091.Channel
}

func newRig(t *testing.T, url string) *rig {
	r := &rig{T: t, url: url, topic: "orders-" + watermill.NewShortUUID()}
	config := amqp.NewDurablePubSubConfig(url, nil)
	config.Publish.ConfirmDelivery = true
	r.publisher = testdb.Must(amqp.NewPublisher(config, watermill.NopLogger{}))(t)
	r.channel = testdb.Must(r.publisher.Connection().Channel())(t)
	t.Cleanup(func() {
		for _, suffix := range []string{"_reserve", "_audit", ".reserved_mail", ".stock.poison"} {
			testdb.Must(r.channel.QueueDelete(r.topic+suffix, false, false, false))(t)
		}
		for _, suffix := range []string{"", ".reserved", ".stock.poison"} {
			assert.NoError(t, r.channel.ExchangeDelete(r.topic+suffix, false, false))
		}
		assert.NoError(t, r.publisher.Close())
	})
	for suffix, topic := range map[string]string{"reserve": r.topic, "audit": r.topic, "mail": r.topic + ".reserved"} {
		config.Queue.GenerateName = amqp.GenerateQueueNameTopicNameWithSuffix(suffix)
		subscriber := testdb.Must(amqp.NewSubscriber(config, watermill.NopLogger{}))(t)
		require.NoError(t, subscriber.SubscribeInitialize(topic))
		require.NoError(t, subscriber.Close())
	}
	return r
}

// startService runs the page's program. Stop shuts it down, and returns its log.
func (r *rig) startService(dsn string) (stop func() string) {
	source := strings.ReplaceAll(manual.Blocks(r.T, page)[0], "orders", r.topic)
	binary := manual.Build(r.T, baseline.CurrentRoot(r), nil, map[string]string{"main.go": source})
	var output bytes.Buffer
	service := exec.CommandContext(r.Context(), binary)
	service.Env, service.Stderr = append(os.Environ(), "BROKER_URL="+r.url, "POSTGRES_DSN="+dsn), &output
	require.NoError(r, service.Start())
	r.Cleanup(func() {
		_ = service.Wait() // The service has been stopped, or the end of the test has killed it.
		r.Log(&output)
	})
	return func() string {
		require.NoError(r, service.Process.Signal(syscall.SIGTERM))
		hanging := time.AfterFunc(2*time.Minute, func() { _ = service.Process.Kill() })
		defer hanging.Stop()
		require.NoError(r, service.Wait(), "waiting for the service to exit after SIGTERM")
		return output.String()
	}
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

// publish sends an event for each item, with the item as its id and payload.
func (r *rig) publish(items ...string) {
	for _, item := range items {
		event := message.NewMessage(watermill.NewUUID(), []byte(item))
		event.Metadata.Set("event_id", item)
		require.NoError(r, r.publisher.Publish(r.topic, event))
	}
}

func (r *rig) awaitLength(suffix string, want int) {
	r.Helper()
	app.Await(r.T, "the messages in "+r.topic+suffix, func() bool {
		return testdb.Must(r.channel.QueueDeclarePassive(r.topic+suffix, true, false, false, false, nil))(r).Messages == want
	})
}
