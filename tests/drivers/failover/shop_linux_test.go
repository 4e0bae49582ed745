package failover_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	shopOrders      = 24 // more than the README's service runs at once
	shopShards      = 8  // the default
	shopConnections = 20 // as in the README

	failoverPage = "../../../docs/operations/failover.md"
	readmePage   = "../../../README.md"

	readmeSource   = "../../../examples/readme/main.go"
	adoptingSource = "../../manual/adoption/service/main.go"
)

var orderID = ordering.FromMetadata("order_id")

// order is the payload of the README's events. Here the status is the event's version.
type order struct{ ID, Status string }

// shop has the README's table and events, on a real broker. A trigger adds each update of an order to the table history.
type shop struct {
	t         *testing.T
	db        *sql.DB // for the test's own statements
	brokerURL string
	topic     string            // also the consumer group
	publisher message.Publisher // It fits the service, so starting that sets it.
	log       *os.File          // of the service
	version   int               // of the latest events
	outputs   sink
}

func newShop(t *testing.T, db *sql.DB, driver testdb.Driver, server services.Name) *shop {
	s := &shop{t: t, db: db, brokerURL: services.Value(t, server), topic: "orders-" + watermill.NewShortUUID()}
	s.createTables(driver)
	if server == services.Kafka {
		s.brokerURL = "kafka://" + s.brokerURL
	} else {
		t.Cleanup(func() {
			rabbitmq.Drop(t, s.brokerURL, s.topic, shopShards, s.topic)
			rabbitmq.Drop(t, s.brokerURL, s.poisonTopic(), shopShards, s.topic)
		})
	}
	s.log = must(os.Create(filepath.Join(t.TempDir(), "log")))(t)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log("the service's log:\n" + s.logged())
		}
		_ = s.log.Close()
	})
	return s
}

func (s *shop) createTables(driver testdb.Driver) {
	testdb.Exec(s.t, s.db, "CREATE TABLE orders (id varchar(20) PRIMARY KEY, status text)")
	testdb.Exec(s.t, s.db, "CREATE TABLE history (position serial, id varchar(20), status text)")
	record := "INSERT INTO history (id, status) VALUES (NEW.id, NEW.status)"
	if driver == testdb.PGX {
		testdb.Exec(s.t, s.db, "CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN "+record+"; RETURN NULL; END'")
		record = "EXECUTE FUNCTION record()"
	}
	testdb.Exec(s.t, s.db, "CREATE TRIGGER record AFTER UPDATE ON orders FOR EACH ROW "+record)
	for id := range shopOrders {
		testdb.Exec(s.t, s.db, fmt.Sprintf("INSERT INTO orders VALUES ('%d', '0')", id))
	}
}

func (s *shop) poisonTopic() string { return s.topic + ".stock.poison" }
func (s *shop) logged() string      { return manual.Read(s.t, s.log.Name()) }

func (s *shop) connect(group string) (*broker.Publisher, *broker.Subscriber) {
	config := broker.Config{Group: group, Key: orderID, Topics: map[string][]string{s.topic: {s.topic}}}
	publisher, subscriber, err := broker.Open(s.brokerURL, config, nil)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = publisher.Close() })
	return publisher, subscriber
}

// sendNextVersion publishes one event for each order.
func (s *shop) sendNextVersion() {
	s.version++
	var events []*message.Message
	for id := range shopOrders {
		o := order{ID: strconv.Itoa(id), Status: strconv.Itoa(s.version)}
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(o))(s.t))
		msg.Metadata = message.Metadata{"event_id": o.ID + "/" + o.Status, "order_id": o.ID, "version": o.Status}
		events = append(events, msg)
	}
	require.NoError(s.t, s.publisher.Publish(s.topic, events...))
}

// awaitEffects waits until the history has at least n rows. A poisoned message fails the test at once.
func (s *shop) awaitEffects(n int, limit time.Duration) {
	s.t.Helper()
	for deadline := time.Now().Add(limit); ; time.Sleep(250 * time.Millisecond) {
		effects := testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM history")
		require.Zero(s.t, strings.Count(s.logged(), "Message poisoned"), "dead letters")
		if effects >= n {
			return
		}
		require.True(s.t, time.Now().Before(deadline), "%d of %d events have taken effect after %v", effects, n, limit)
	}
}

// awaitAllOnceAndInOrder waits for the effects of all events, and checks each order's history.
func (s *shop) awaitAllOnceAndInOrder(limit time.Duration) {
	s.t.Helper()
	s.awaitEffects(s.version*shopOrders, limit)
	var versions []string
	for version := range s.version {
		versions = append(versions, strconv.Itoa(version+1))
	}
	for id := range shopOrders {
		history := column(s.t, s.db, fmt.Sprintf("SELECT status FROM history WHERE id = '%d' ORDER BY position", id))
		require.Equal(s.t, versions, history, "the history of order %d", id)
	}
}

// wiring says how a router differs from the README's.
type wiring struct {
	outbox    bool // The handler returns an output for each event.
	plugin    bool
	noTimeout bool
}

// runRouter runs a service in the test's process, with the attempt's timeout that the manual gives.
func (s *shop) runRouter(store *deduplicator.Store, w wiring) {
	t, logger := s.t, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(s.log, nil)))
	publisher, subscriber := s.connect(s.topic)
	s.publisher = publisher
	router, logs := message.NewDefaultRouter(logger), middleware.Logger(logger)
	key, version := deduplicator.FromMetadata("event_id"), ordering.VersionFromMetadata("version")
	if !w.plugin {
		router.AddMiddleware(must(middleware.NewFailureHandling(store, publisher, subscriber, s.poisonTopic(), logs))(t))
	}
	if !w.noTimeout {
		router.AddMiddleware(watermillmw.Timeout(must(time.ParseDuration(printed(t, failoverPage, `Timeout\((\w+)\)`)))(t)))
	}
	if w.plugin {
		router.AddPlugin(middleware.Deduplicate(store, key, middleware.KeepOrder(orderID), middleware.Concurrency(16)))
	} else {
		var withOutbox middleware.OutboxOption
		if w.outbox {
			outbox := deduplicator.NewOutbox(store, &s.outputs, deduplicator.OutboxLogger(logger))
			router.AddPlugin(outbox.Plugin)
			withOutbox = middleware.Outbox(outbox)
		}
		router.AddMiddleware(
			must(middleware.NewPartitioning(orderID, middleware.Concurrency(16), logs))(t),
			must(middleware.NewDeduplication(store, key, withOutbox, logs))(t),
			must(middleware.NewStaleRejection(store, orderID, version, logs))(t),
		)
	}
	update := core.StoreOf(store).Database().Bind("UPDATE orders SET status = ? WHERE id = ?")
	handle := func(msg *message.Message) (outputs []*message.Message, err error) {
		ctx := msg.Context()
		_, err = middleware.Tx(ctx).ExecContext(ctx, update, msg.Metadata["version"], msg.Metadata["order_id"])
		if w.outbox {
			outputs = append(outputs, message.NewMessage(msg.Metadata["event_id"], nil))
		}
		return outputs, err
	}
	router.AddHandler("stock-status", s.topic, subscriber, "outputs", &s.outputs, handle)
	routers.Run(t, router)
}

// awaitOutputs waits until the output of each event is published.
func (s *shop) awaitOutputs() {
	s.t.Helper()
	for _, event := range column(s.t, s.db, "SELECT CONCAT(id, '/', status) FROM history") {
		await(s.t, "the output of event "+event, func() bool { return s.outputs.has(event) })
	}
}

// runReadme runs the README's program.
func (s *shop) runReadme(dsn string) {
	s.publisher, _ = s.connect("")
	s.runProgram(readmeSource, dsn)
}

// runAdopting runs Adopting's service with the middlewares. A rule turns each reservation into an update of the order.
func (s *shop) runAdopting(dsn string) {
	testdb.Exec(s.t, s.db, `CREATE TABLE audit (payload text); CREATE TABLE reservations (payload text);
		CREATE RULE updates_order AS ON INSERT TO reservations
		DO UPDATE orders SET status = NEW.payload::json->>'Status' WHERE id = NEW.payload::json->>'ID'`)
	config := amqp.NewDurablePubSubConfig(s.brokerURL, nil)
	config.Publish.ConfirmDelivery = true
	publisher := must(amqp.NewPublisher(config, watermill.NopLogger{}))(s.t)
	s.t.Cleanup(func() {
		channel := must(publisher.Connection().Channel())(s.t)
		for _, queue := range []string{s.topic + "_reserve", s.topic + "_audit", s.poisonTopic() + "_reserve"} {
			must(channel.QueueDelete(queue, false, false, false))(s.t)
		}
		require.NoError(s.t, errors.Join(channel.ExchangeDelete(s.topic+".reserved", false, false), publisher.Close()))
	})
	s.publisher = publisher
	s.runProgram(adoptingSource, dsn)
	started := regexp.MustCompile(`Starting handler.* subscriber_name=stock-`) // The outbox has such a line too.
	await(s.t, "the queues of both handlers", func() bool { return len(started.FindAllString(s.logged(), -1)) == 2 })
}

// runProgram builds a program of one file, and runs it until the test ends.
func (s *shop) runProgram(path, dsn string) {
	ownNames := strings.NewReplacer(`"orders`, `"`+s.topic, `"stock"`, strconv.Quote(s.topic))
	source := ownNames.Replace(manual.Read(s.t, path))
	service := exec.CommandContext(s.t.Context(),
		manual.Build(s.t, baseline.CurrentRoot(s.t), nil, map[string]string{"main.go": source}))
	service.Env = []string{"POSTGRES_DSN=" + dsn, "BROKER_URL=" + s.brokerURL, "METRICS_ADDRESS=127.0.0.1:0"}
	service.Stderr = s.log
	require.NoError(s.t, service.Start())
	s.t.Cleanup(func() { _ = service.Wait() }) // The end of the test kills it.
}

// printed returns the first group of a pattern's first match in a page.
func printed(t *testing.T, page, pattern string) string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(manual.Read(t, page))
	require.NotNil(t, match, "%s has no %s", page, pattern)
	return match[1]
}

// readmeSettings returns the query of the README's DSN.
func readmeSettings(t *testing.T) string { return printed(t, readmePage, `POSTGRES_DSN=.*\?(.*)'`) }
