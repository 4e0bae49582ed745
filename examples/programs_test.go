// Package examples_test runs the programs that are one file each, on the real servers.
package examples_test

import (
	"context"
	"database/sql"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// patience is for what must happen.
const patience = time.Minute

func TestOutputs(t *testing.T) {
	t.Parallel()
	p := start(t, "outputs")
	pub, sub := p.rabbitMQ(amqp.NewDurableQueueConfig(p.url), "sales")
	parcels := p.read(sub, "parcels")
	p.sellUnknownProduct(pub)
	p.sellTwice(pub, "sales")
	for _, want := range []string{"apple", "pear"} {
		if got := receive(t, parcels); string(got.Payload) != want || got.Metadata.Get("event_id") == "" {
			t.Errorf("parcel with %q, want %q", got.Payload, want)
		}
	}
}

// program is a process with a schema on PostgreSQL and a virtual host on RabbitMQ of its own.
type program struct {
	*testing.T
	db  *sql.DB
	dsn string
	url string // of RabbitMQ
}

func newProgram(t *testing.T) *program {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	return &program{T: t, db: database.Open(t), dsn: database.DSN, url: virtualHost(t, database.Name)}
}

func start(t *testing.T, name string, environment ...string) *program {
	t.Helper()
	p := prepare(t, name)
	p.launch(build(t, name), environment)
	return p
}

// prepare creates the tables that the package comment of a program lists.
func prepare(t *testing.T, name string) *program {
	t.Helper()
	p := newProgram(t)
	source := string(must(os.ReadFile(filepath.Join(name, "main.go")))(t))
	for _, line := range regexp.MustCompile(`(?m)^//\t([A-Z].*)$`).FindAllStringSubmatch(source, -1) {
		p.exec(line[1])
	}
	return p
}

func build(t *testing.T, name string) (binary string) {
	t.Helper()
	return compile(t, name, "./"+name)
}

// compile builds source, which is a package or a file.
func compile(t *testing.T, name, source string) (binary string) {
	t.Helper()
	binary = filepath.Join(t.TempDir(), filepath.Base(name))
	if out, err := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-s", "-o", binary, source).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return binary
}

// process is one instance of a program.
type process struct {
	cmd    *exec.Cmd
	log    *strings.Builder // Read it only after the process has ended.
	killed bool
}

func (p *process) kill() {
	p.killed = true
	_ = p.cmd.Process.Kill()
}

// setUpWarning matches the log lines in which the library reports a mistake in a program.
var setUpWarning = regexp.MustCompile(`.*(Check the set-up|swallowed).*`)

// launch starts an instance. Unless it is killed, it must shut down gracefully at the end of the test. It must not log
// a warning about its set-up, because readers copy that set-up.
func (p *program) launch(binary string, environment []string, args ...string) *process {
	p.Helper()
	var log strings.Builder
	cmd := exec.CommandContext(context.WithoutCancel(p.Context()), binary, args...)
	cmd.Env = append(os.Environ(), append(environment, "POSTGRES_DSN="+p.dsn, "AMQP_URL="+p.url)...)
	cmd.Stdout, cmd.Stderr = &log, &log
	if err := cmd.Start(); err != nil {
		p.Fatal(err)
	}
	instance := &process{cmd: cmd, log: &log}
	p.Cleanup(func() {
		hanging := time.AfterFunc(patience, func() { _ = cmd.Process.Kill() })
		defer hanging.Stop()
		_ = cmd.Process.Signal(syscall.SIGTERM)
		if err := cmd.Wait(); err != nil && !instance.killed || p.Failed() {
			p.Errorf("the program ends with %v\n%s", err, &log)
		}
		for _, warning := range setUpWarning.FindAllString(log.String(), -1) {
			p.Errorf("the program warns: %s", warning)
		}
	})
	return instance
}

// virtualHost returns the URL of a new one.
func virtualHost(t *testing.T, name string) string {
	t.Helper()
	api := testdb.Server(t, "TEST_AMQP_MANAGEMENT_URL") + "/api/vhosts/" + name
	call := func(method string) {
		request := must(http.NewRequestWithContext(context.WithoutCancel(t.Context()), method, api, nil))(t)
		response := must(http.DefaultClient.Do(request))(t)
		if response.Body.Close(); response.StatusCode >= 300 {
			t.Fatalf("%s of a virtual host: %s", method, response.Status)
		}
	}
	call(http.MethodPut)
	t.Cleanup(func() { call(http.MethodDelete) })
	return strings.TrimSuffix(testdb.Server(t, "TEST_AMQP_URL"), "/") + "/" + name
}

// rabbitMQ connects with a configuration of watermill-amqp, and declares what topic needs.
func (p *program) rabbitMQ(config amqp.Config, topic string) (*amqp.Publisher, *amqp.Subscriber) {
	p.Helper()
	config.Publish.ConfirmDelivery = true
	pub := must(amqp.NewPublisher(config, watermill.NopLogger{}))(p.T)
	sub := must(amqp.NewSubscriber(config, watermill.NopLogger{}))(p.T)
	p.Cleanup(func() { _, _ = pub.Close(), sub.Close() })
	if err := sub.SubscribeInitialize(topic); err != nil {
		p.Fatal(err)
	}
	return pub, sub
}

// readDeadLetters creates the topic as a poison topic. The service would refuse one with Kafka's default retention.
func (p *program) readDeadLetters(sub *broker.Subscriber, topic string) <-chan *message.Message {
	p.Helper()
	testdb.NoError(p, sub.InitializePoisonTopic(topic))
	return p.read(sub, topic)
}

func (p *program) read(sub message.Subscriber, topic string) <-chan *message.Message {
	p.Helper()
	return must(sub.Subscribe(p.Context(), topic))(p.T)
}

func receive(t *testing.T, messages <-chan *message.Message) *message.Message {
	t.Helper()
	select {
	case msg := <-messages:
		msg.Ack()
		return msg
	case <-time.After(patience):
		t.Fatal("no message comes")
		return nil
	}
}

// sellTwice sends the sale of an apple twice, and then another one.
func (p *program) sellTwice(pub message.Publisher, topic string) {
	p.Helper()
	p.exec("INSERT INTO stock VALUES ('pear', 10)")
	p.publish(pub, topic, event("1", "apple"), event("1", "apple"), event("2", "pear"))
	p.await("9", "SELECT quantity FROM stock WHERE product = 'pear'")
	p.await("9", "SELECT quantity FROM stock WHERE product = 'apple'")
}

// sellUnknownProduct requires that the plugin holds such a sale, instead of acking it without an effect.
func (p *program) sellUnknownProduct(pub message.Publisher) {
	p.Helper()
	p.publish(pub, "sales", event("unknown", "quince"))
	p.await("unknown", "SELECT string_agg(message_key, ' ') FROM held_messages")
}

// writeHistory sends the events of three orders, and a copy of each after the next one.
func (p *program) writeHistory(pub message.Publisher) {
	p.Helper()
	p.Cleanup(func() { _ = pub.Close() })
	pub = ordering.NewPublisher(pub, ordering.FromMetadata("order_id"))
	run := watermill.NewUUID() // Kafka may still have what another one has sent
	copies := map[string]*message.Message{}
	for _, change := range []string{"placed", "paid", "packed", "sent"} {
		for _, order := range []string{run + "-7", run + "-8", run + "-9"} {
			msg := event(order+change, change, "order_id", order)
			p.publish(pub, "orders", msg)
			if before := copies[order]; before != nil {
				p.publish(pub, "orders", before)
			}
			copies[order] = msg
		}
	}
	for _, order := range []string{run + "-7", run + "-8", run + "-9"} {
		p.await("placed paid packed sent", "SELECT string_agg(event, ' ' ORDER BY number) FROM history WHERE order_id = '"+order+"'")
	}
}

func event(id, payload string, fields ...string) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
	msg.Metadata.Set("event_id", id)
	for i := 0; i < len(fields); i += 2 {
		msg.Metadata.Set(fields[i], fields[i+1])
	}
	return msg
}

func (p *program) publish(pub message.Publisher, topic string, messages ...*message.Message) {
	p.Helper()
	if err := pub.Publish(topic, messages...); err != nil {
		p.Fatal(err)
	}
}

func (p *program) exec(query string) {
	p.Helper()
	must(p.db.ExecContext(p.Context(), query))(p.T)
}

func (p *program) await(want, query string) {
	p.Helper()
	var got string
	for deadline := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		err := p.db.QueryRowContext(p.Context(), query).Scan(&got)
		if err == nil && got == want {
			return
		}
		if time.Now().After(deadline) {
			p.Fatalf("%s is %q (%v), want %q", query, got, err, want)
		}
	}
}

func must[V any](value V, err error) func(t testing.TB) V { return testdb.Must(value, err) }
