package examples_test

import (
	"bytes"
	"go/doc"
	"go/format"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
)

// An Example function's Output comment covers only what it prints, and warnings go to the log.
func TestAPIExamplesThatRunARouterLogNoWarning(t *testing.T) {
	t.Parallel()
	run := exec.CommandContext(t.Context(), "go", "test", "-v", "-vet=off", "-run=^Example",
		".", "./middleware", "./deduplicator", "./deduplicator/ledger", "./ordering", "./ordering/producer")
	run.Dir = ".."
	log, err := run.CombinedOutput()
	require.NoError(t, err, "%s", log)
	require.Contains(t, string(log), "Handler is protected", "the examples' log must be visible")
	require.Empty(t, setUpWarning.FindAllString(string(log), -1))
}

func TestAPIExamplesOfSubscribersDropDuplicatesAndPassBadEvents(t *testing.T) {
	t.Parallel()
	for _, client := range []string{"amqpshard", "kafkashard", "sqlshard"} {
		t.Run(client, func(t *testing.T) {
			t.Parallel()
			b := startBilling(t, client, client+"/example_clients_test.go", "NewSubscriber")
			b.send(orderEvent("1"), orderEvent("1"), orderEvent(noID), orderEvent("2"))
			b.await("2", "SELECT COUNT(*) FROM processed_messages")
			b.await("2", "SELECT COUNT(*) FROM invoices")
		})
	}
}

func TestAPIExampleOfOpenPublishesOneInvoiceWithIDAndEntity(t *testing.T) {
	t.Parallel()
	b := startBilling(t, "kafkashard", "broker/example_test.go", "Open")
	b.send(orderEvent("1"), orderEvent("1"), orderEvent(noID))
	receive(t, b.readDeadLetters(b.subscriber, b.prefix+"orders.billing.poison"))
	invoice := receive(t, b.read(b.subscriber, b.prefix+"invoices"))
	require.NotEmpty(t, invoice.Metadata.Get("event_id"))
	require.Equal(t, "7", invoice.Metadata.Get("order_id"))
	b.await("1", "SELECT COUNT(*) FROM invoices")
}

func TestAPIExampleOfForGroupKeepsOrderAndPoisonsAnUnknownType(t *testing.T) {
	t.Parallel()
	b := startBilling(t, "amqpshard", "broker/example_test.go", "Subscriber_ForGroup", "billing-lifecycle")
	deadLetters := b.readDeadLetters(b.subscriber, b.prefix+"orders.billing.poison")
	b.send(typedEvent("1", "OrderPlaced"), typedEvent("2", "OrderPaid"), typedEvent("1", "OrderPlaced"),
		typedEvent("3", "OrderViewed"), typedEvent("4", "OrderSplit"))
	require.Equal(t, "OrderSplit", receive(t, deadLetters).Metadata.Get("name"))
	b.await("paid", "SELECT status FROM orders")
	b.await("1", "SELECT COUNT(*) FROM invoices")
}

// noID leaves the event id in a message's metadata empty.
const noID = ""

// orderEvent returns an event of order 7 that has no type.
func orderEvent(id string) *message.Message { return typedEvent(id, "") }

func typedEvent(id, typeName string) *message.Message {
	return event(id, `{"ID":"7"}`, "order_id", "7", "name", typeName)
}

// billing is a running Example function of a package under ordering. These need servers, so go test only compiles them.
type billing struct {
	*program
	prefix     string // of its topics and consumer groups, because other tests share the Kafka server
	publisher  message.Publisher
	subscriber *broker.Subscriber
}

func startBilling(t *testing.T, client, file, example string, moreGroups ...string) *billing {
	t.Helper()
	b := &billing{program: newProgram(t), prefix: watermill.NewShortUUID() + "-"}
	b.exec("CREATE TABLE orders (id text PRIMARY KEY, status text); CREATE TABLE invoices (order_id text)")
	var kafka string
	if client == "kafkashard" {
		kafka, _, _ = strings.Cut(testdb.Server(t, "TEST_KAFKA_BROKERS"), ",")
		b.url = "kafka://" + kafka
	}
	key, groups := ordering.FromMetadata("order_id"), []string{b.prefix + "billing"}
	for _, group := range moreGroups {
		groups = append(groups, b.prefix+group)
	}
	if client == "sqlshard" {
		b.publisher = must(sqlshard.NewPublisher(sqlshard.Config{DB: b.db, Key: key}, nil))(t)
	} else {
		config := broker.Config{Group: b.prefix + "mail", Key: key, Topics: map[string][]string{b.prefix + "orders": groups}}
		var err error
		b.publisher, b.subscriber, err = broker.Open(b.url, config, nil)
		require.NoError(t, err)
		t.Cleanup(func() { _ = b.subscriber.Close() })
	}
	t.Cleanup(func() { _ = b.publisher.Close() })

	names, source := regexp.MustCompile(`"(orders|invoices|billing|mail)`), filepath.Join(t.TempDir(), "main.go")
	code := names.ReplaceAll(printedExample(t, "../ordering/"+file, example), []byte(`"`+b.prefix+"$1"))
	require.NoError(t, os.WriteFile(source, code, 0o600))
	instance := b.launch(compile(t, "billing", source), []string{"BROKER_URL=" + b.url, "KAFKA_BROKER=" + kafka})
	t.Cleanup(instance.kill) // The examples handle no signal.
	return b
}

func (b *billing) send(events ...*message.Message) {
	b.Helper()
	b.publish(b.publisher, b.prefix+"orders", events...)
}

// printedExample returns an Example function as the whole program that its API page shows.
func printedExample(t *testing.T, path, name string) []byte {
	t.Helper()
	files := token.NewFileSet()
	examples := doc.Examples(must(parser.ParseFile(files, path, nil, parser.ParseComments))(t))
	i := slices.IndexFunc(examples, func(e *doc.Example) bool { return e.Name == name && e.Play != nil })
	require.GreaterOrEqual(t, i, 0, "%s has no Example%s that is a whole program", path, name)
	var code bytes.Buffer
	require.NoError(t, format.Node(&code, files, examples[i].Play))
	return code.Bytes()
}
