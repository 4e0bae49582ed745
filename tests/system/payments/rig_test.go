//go:build unix

// Package payments_test runs examples/payments, the code of docs/guides/effects.md, as two processes on both brokers.
// Its stripe-go and net/smtp talk to local mocks, which count the charges and emails.
package payments_test

import (
	"database/sql"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	patience = 4 * time.Minute // for what must happen
	cents    = 4200            // of each order
	copies   = 2               // of each event
)

// shop is the service with its servers. Only the service's own connections go through the proxies.
type shop struct {
	*testing.T
	prefix, group, poisonTopic string

	db              *sql.DB
	dsn, proxiedDSN string
	toDatabase      *proxy.Proxy

	publisher                   *broker.Publisher
	poisonQueue                 *broker.PoisonQueue
	brokerURL, proxiedBrokerURL string
	toBroker                    *proxy.Proxy

	gate   gate
	stripe *stripeMock
	mail   *mailMock

	instances [2]*instance
	started   int // instances so far

	orders      []string // all so far
	declined    []string // the orders that must not be charged
	needsRepair []string // the events that may be poisoned
}

// wantEachEffectOnceOnBothBrokers runs test on two instances of a service. Afterwards, each order must have one charge
// and one email.
func wantEachEffectOnceOnBothBrokers(t *testing.T, service func(*testing.T) string, test func(s *shop)) {
	t.Parallel()
	for _, name := range []services.Name{services.AMQP, services.Kafka} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			prefix := "shop-" + watermill.NewShortUUID()
			s := &shop{T: t, prefix: prefix, group: prefix + "-payments", poisonTopic: prefix + ".payments.poison"}
			s.createDatabase()
			s.createTopics(name)
			s.stripe, s.mail = newStripeMock(t, &s.gate), newMailMock(t, &s.gate)
			binary := service(t)
			s.instances = [2]*instance{s.start(binary), s.start(binary)}

			// The poison queue exists once the service works.
			s.send(s.newOrders(1))
			s.await("the first order", func() bool { return len(s.unfinished(s.orders)) == 0 })
			test(s)
			s.requireEachEffectOnce()
		})
	}
}

func (s *shop) createDatabase() {
	database := testdb.Create(s, testdb.PGX)
	s.db, s.dsn = database.Open(s), database.DSN
	s.proxiedDSN = database.Through(s, func(upstream string) string {
		s.toDatabase = proxy.New(s, upstream)
		return s.toDatabase.Address
	}).DSN
	source := manual.Read(s.T, filepath.Join(root, example, "main.go"))
	for _, table := range regexp.MustCompile(`CREATE TABLE .*`).FindAllString(source, -1) {
		testdb.Exec(s, s.db, table)
	}
}

func (s *shop) createTopics(name services.Name) {
	address, newProxy := services.Value(s, name), proxy.New
	s.brokerURL = address
	if name == services.Kafka {
		s.brokerURL, newProxy = "kafka://"+address, proxy.NewKafka
	}
	s.Cleanup(func() { s.deleteTopics(name, address) })
	proxied := testdb.Must(url.Parse(s.brokerURL))(s)
	s.toBroker = newProxy(s, proxied.Host)
	proxied.Host = s.toBroker.Address
	s.proxiedBrokerURL = proxied.String()

	var err error
	s.publisher, _, err = broker.Open(s.brokerURL, broker.Config{
		Key:    ordering.FromMetadata("order_id"),
		Topics: map[string][]string{s.prefix + ".orders": {s.group}, s.prefix + ".shipments": {s.group}},
	}, nil)
	require.NoError(s, err)
	s.Cleanup(func() { assert.NoError(s, s.publisher.Close()) })
	s.poisonQueue, err = broker.NewPoisonQueue(s.brokerURL, broker.Config{Group: s.group}, s.poisonTopic, broker.PoisonOptions{})
	require.NoError(s, err)
}

func (s *shop) deleteTopics(name services.Name, address string) {
	const defaultShards = 8
	drop := func(topic string) { rabbitmq.Drop(s, address, topic, defaultShards, s.group) }
	if name == services.Kafka {
		admin := testdb.Must(sarama.NewClusterAdmin([]string{address}, sarama.NewConfig()))(s)
		defer func() { assert.NoError(s, admin.Close()) }()
		drop = func(topic string) { _ = admin.DeleteTopic(topic) } // A failed test may not have created it.
	}
	for _, topic := range []string{s.prefix + ".orders", s.prefix + ".shipments", s.poisonTopic} {
		drop(topic)
	}
}

func (s *shop) newOrders(n int) (orders []string) {
	for i := range n {
		orders = append(orders, fmt.Sprint(len(s.orders)+i))
	}
	s.orders = append(s.orders, orders...)
	return orders
}

// An order has two events. The id of each is one of these prefixes and the order's id.
const (
	placed  = "placed-"  // is charged
	shipped = "shipped-" // gets an email
)

// eventIDs returns the id of each order's event of a kind.
func eventIDs(kind string, orders []string) (ids []string) {
	for _, order := range orders {
		ids = append(ids, kind+order)
	}
	return ids
}

// send publishes the events of each order, with their duplicates.
func (s *shop) send(orders []string) {
	publish := func(topic, kind string, payloadOf func(order string) string) {
		var messages []*message.Message
		for _, order := range slices.Repeat(orders, copies) {
			msg := message.NewMessage(watermill.NewUUID(), []byte(payloadOf(order)))
			msg.Metadata = message.Metadata{"event_id": kind + order, "order_id": order}
			messages = append(messages, msg)
		}
		require.NoError(s, s.publisher.Publish(s.prefix+topic, messages...))
	}
	publish(".orders", placed, func(order string) string {
		return fmt.Sprintf(`{"ID": %q, "Customer": "cus_1", "Card": "pm_1", "Cents": %d}`, order, cents)
	})
	publish(".shipments", shipped, func(order string) string {
		return fmt.Sprintf(`{"OrderID": %q, "Email": "%s@customer.example"}`, order, order)
	})
}

func within(limit time.Duration, condition func() bool) bool {
	for deadline := time.Now().Add(limit); !condition(); time.Sleep(200 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

func (s *shop) await(what string, condition func() bool) {
	s.Helper()
	require.True(s, within(patience, condition), "timed out waiting for %s", what)
}

// column returns the rows of a query of one text column.
func (s *shop) column(query string) (values []string) {
	rows := testdb.Must(s.db.QueryContext(s.Context(), query))(s)
	defer rows.Close()
	for rows.Next() {
		var value string
		require.NoError(s, rows.Scan(&value))
		values = append(values, value)
	}
	require.NoError(s, rows.Err())
	return values
}

// unfinished returns the events of the orders whose handlers have not committed.
func (s *shop) unfinished(orders []string) []string {
	missingIn := func(table string) []string {
		done := s.column("SELECT order_id FROM " + table)
		return slices.DeleteFunc(slices.Clone(orders), func(order string) bool { return slices.Contains(done, order) })
	}
	return slices.Concat(eventIDs(placed, missingIn("payments")), eventIDs(shipped, missingIn("notifications")))
}

// deadLetters returns each poisoned event's messages, without redeliveries. It fails if a healthy event is among them.
func (s *shop) deadLetters() map[string][]*message.Message {
	s.Helper()
	letters, seen := map[string][]*message.Message{}, map[string]bool{}
	for letter, err := range s.poisonQueue.List(s.Context(), nil) {
		require.NoError(s, err)
		msg, event := letter.Message, letter.Message.Metadata.Get("event_id")
		require.True(s, slices.Contains(s.needsRepair, event), "%s is poisoned: %s", event, reasonOf(msg))
		if !seen[msg.UUID] {
			letters[event], seen[msg.UUID] = append(letters[event], msg), true
		}
	}
	return letters
}

func reasonOf(letter *message.Message) string { return letter.Metadata.Get("reason_poisoned") }

// awaitDone waits until each event of the orders has committed, or needs a repair and has all its copies poisoned.
func (s *shop) awaitDone(orders []string) {
	s.Helper()
	var open []string
	isDone := within(patience, func() bool {
		// Reading the poison queue is much more expensive than the query.
		if within(2*time.Second, func() bool { return len(s.unfinished(orders)) == 0 }) {
			return true
		}
		letters := s.deadLetters()
		open = slices.DeleteFunc(s.unfinished(orders), func(event string) bool { return len(letters[event]) >= copies })
		return len(open) == 0
	})
	require.True(s, isDone, "neither done nor poisoned: %v", open)
}

func (s *shop) requireEachEffectOnce() {
	s.Helper()
	s.awaitDone(s.orders)
	for _, i := range s.instances {
		s.sigterm(i)
	}
	for _, i := range s.instances {
		s.awaitCleanExit(i)
	}
	require.Empty(s, s.deadLetters())
	require.Empty(s, s.unknownCalls())

	var payments []string
	for _, order := range s.orders {
		require.Len(s, s.mail.emailsOf(order), 1, "the emails of order %s", order)
		charges := s.stripe.chargesOf(order)
		if slices.Contains(s.declined, order) {
			require.Empty(s, charges, "the charges of order %s", order)
			payments = append(payments, order+",,declined")
			continue
		}
		require.Len(s, charges, 1, "the charges of order %s", order)
		payments = append(payments, order+","+charges[0]+",succeeded")
	}
	require.ElementsMatch(s, payments, s.column("SELECT concat_ws(',', order_id, payment_id, status) FROM payments"))
	require.ElementsMatch(s, s.orders, s.column("SELECT order_id FROM notifications"))
	s.Logf("%d orders: %d declined, the others charged once, and one email each", len(s.orders), len(s.declined))
}
