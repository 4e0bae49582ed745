package changes_test

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// shop has everything at once that the manual offers, and that a procedure could harm:
//   - The service stock, which the procedures change, has stale rejection for states, but not for sales. For each sale, it
//     makes a ledger call and stores an output.
//   - The service billing reads the same topic in a second consumer group, without stale rejection, and also reads stock's
//     outputs. Its Retention has deleted the keys of the oldest events.
//   - Stock has dead letters of both types, and both services have discarded others. These sales have made their ledger
//     calls, and newer states have taken effect since.
//
// Where a step is needed only in such a shop, the tests take it only if the manual has it. So they fail by their effects
// if the manual loses that step.
type shop struct {
	*rig           // Its instances and database are those of stock.
	stock, billing service
	billingDB      *sql.DB
	stopBilling    func()

	logged  *logs.Recorder
	failing sync.Map // the names of the handlers that fail, after their work
	charged sync.Map // the provider's event id for each idempotency key

	events      []shopEvent // in the order of their first publish
	replayStart time.Time   // after the expired events, and before all others
}

// shopEvent is a state or a sale of an order.
type shopEvent struct {
	event
	Type, Label string
	At          time.Time
}

// These are the labels of the events that every shop has.
const expired, dead, discarded = "expired", "dead", "discarded"

const createOrders = "CREATE TABLE orders (turn serial, effect text, event_id varchar(100), id varchar(20), revision int)"

var (
	shopOrders = []string{"1", "2", "3", "4"}
	stockRoute = route{handler: "stock-status", group: "stock", topic: "orders", effects: []effect{savesState, invoices}}

	allClients  = []clients{openKafka, openRabbitMQ, unchangedKafka, unchangedAMQP}
	bothBrokers = allClients[:2]
)

// followAndVerifyInShops runs a procedure in a shop on each of the clients, and verifies the shop. The short form takes
// only the first. Each prepare function changes the shop before its services start.
func followAndVerifyInShops(t *testing.T, on []clients, follow func(*shop), prepare ...func(*shop)) {
	onClients(t, on, func(t *testing.T, c clients, driver testdb.Driver) {
		s := newShop(t, c, testdb.Create(t, driver))
		for _, change := range prepare {
			change(s)
		}
		s.open()
		follow(s)
		s.verify()
	})
}

func onClients(t *testing.T, on []clients, test func(*testing.T, clients, testdb.Driver)) {
	t.Parallel()
	if !need.Long() {
		on = on[:1]
	}
	for _, c := range on {
		t.Run(string(c), func(t *testing.T) {
			t.Parallel()
			if c == openRabbitMQ {
				test(t, c, testdb.MySQL)
			} else {
				test(t, c, testdb.PGX)
			}
		})
	}
}

func newShop(t *testing.T, c clients, database *testdb.Database) *shop {
	server := services.AMQP4
	if c.areKafkas() {
		server = services.Kafka
	}
	s := &shop{rig: newRigOn(t, server, database, allTables), logged: logs.NewRecorder()}
	s.stock = service{
		name: "stock", database: database, clients: c, routes: []route{stockRoute}, version: ordering.VersionFromJSON("Version"),
	}
	s.billing = service{
		name: "billing", database: testdb.Create(t, testdb.PGX), clients: c,
		storeOptions: []deduplicator.Option{deduplicator.Retention(24 * time.Hour)},
		routes: []route{
			{handler: "billing-bills", group: "billing", topic: "orders", effects: []effect{bills}},
			{handler: "billing-mail", group: "billing-mail", topic: "invoices", effects: []effect{mails}},
		},
	}
	s.billingDB = s.billing.database.Open(t)
	for _, db := range []*sql.DB{s.db, s.billingDB} {
		testdb.Exec(t, db, createOrders)
	}
	s.producer = s.publisherOf(s.connectAs(s.stock))
	return s
}

func (s *shop) publisherOf(c *connection) message.Publisher {
	s.Cleanup(func() { assert.NoError(s, c.close()) })
	return c.publisher
}

// open starts both services, and gives them their history.
func (s *shop) open() {
	for _, r := range slices.Concat(s.stock.routes, s.billing.routes) {
		s.declare(r)
	}
	s.stopBilling = s.run(s.billing)
	s.deploy()
	s.publishSalesAndStates(expired)
	s.settle()
	s.replayStart = time.Now()

	s.poisonIn(dead, s.stock)
	s.poisonIn(discarded, s.stock, s.billing)
	s.publishSalesAndStates("newer")
	s.settle()
	s.awaitCommittedOffsets()
	s.repair(s.stock, "discard --field label="+discarded)
	s.repair(s.billing, "discard --field label="+discarded)
	if s.billing.storeOptions != nil {
		s.expireKeysOfBilling()
	}
}

func (s *shop) awaitCommittedOffsets() {
	if s.stock.clients.areKafkas() {
		s.awaitNone("groups with a lag", func() []string {
			return slices.DeleteFunc([]string{"stock", "billing"}, func(group string) bool {
				return s.server.backlog(s.prefix+s.topic, s.prefix+group) == 0
			})
		})
	}
}

// expireKeysOfBilling does at once what billing's Retention does after a day.
func (s *shop) expireKeysOfBilling() {
	testdb.Exec(s, s.billingDB, "DELETE FROM processed_messages WHERE message_key LIKE '"+expired+"/%'")
}

// deploy starts stock as it is now configured, and then stops its old instance, if there is one.
func (s *shop) deploy() {
	stop := s.run(s.stock)
	s.stop()
	s.running = []func(){stop}
}

func (s *shop) deployBilling() {
	stop := s.run(s.billing)
	s.stopBilling()
	s.stopBilling = stop
}

// newEvents returns an event for each order, with the current version and a new id.
func (s *shop) newEvents(typeName, label string) (events []shopEvent) {
	for _, order := range shopOrders {
		id := fmt.Sprint(label, "/", typeName, "/", len(s.events), "/", order)
		events = append(events, shopEvent{event{id, order, s.version}, typeName, label, time.Now()})
	}
	s.events = append(s.events, events...)
	return events
}

func (e shopEvent) message(publishedAt time.Time) *message.Message {
	payload, _ := json.Marshal(e) // Its fields can always be encoded.
	msg := message.NewMessage(watermill.NewUUID(), payload)
	msg.Metadata = message.Metadata{
		"event_id": e.EventID, "label": e.Label, ordering.PublishedAtMetadata: publishedAt.Format(time.RFC3339),
	}
	return msg
}

func (s *shop) publishTo(topic string, events []shopEvent) {
	var messages []*message.Message
	for _, e := range events {
		messages = append(messages, e.message(time.Now()))
	}
	require.NoError(s, s.producer.Publish(s.prefix+topic, messages...))
}

func (s *shop) publishNext(typeName, label string) []shopEvent {
	s.version++
	events := s.newEvents(typeName, label)
	s.publishTo(s.topic, events)
	return events
}

// publishSalesAndStates publishes a sale and a new state of each order.
func (s *shop) publishSalesAndStates(label string) []shopEvent {
	return slices.Concat(s.publishNext(sold, label), s.publishNext(placed, label))
}

func (s *shop) eventsWhere(matches func(shopEvent) bool) []shopEvent {
	return slices.DeleteFunc(slices.Clone(s.events), func(e shopEvent) bool { return !matches(e) })
}

func (s *shop) resendSince(start time.Time) {
	s.publishTo(s.topic, s.eventsWhere(func(e shopEvent) bool { return !e.At.Before(start) }))
}

func idsOf(events []shopEvent) (ids []string) {
	for _, e := range events {
		ids = append(ids, e.EventID)
	}
	return ids
}

// poisonIn publishes sales and states while the first handler of each given service fails.
func (s *shop) poisonIn(label string, failing ...service) {
	for _, v := range failing {
		s.failing.Store(v.routes[0].handler, true)
	}
	events := s.publishSalesAndStates(label)
	for _, v := range failing {
		s.awaitPoisoned(v, events)
	}
	s.failing.Clear()
	s.settle()
}

func (s *shop) awaitPoisoned(v service, events []shopEvent) {
	s.awaitNone("events that are not poisoned", func() []string { return without(idsOf(events), s.poisonedKeys(v)) })
}

// poisonedKeys searches a service's log for "Message poisoned".
func (s *shop) poisonedKeys(v service) (keys []string) {
	for _, line := range s.logged.Errors() {
		if line.Msg == "Message poisoned" && line.Fields["poison_topic"] == s.poisonTopicOf(v.name) {
			keys = append(keys, fmt.Sprint(line.Fields["key"]))
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(keys)))
}

// block follows "Blocking an event" for a service's first handler. It blocks the poisoned events whose keys have the
// prefix.
func (s *shop) block(v service, prefix string) {
	text := procedure.Section(s.T, "reference/poisoned.md", "Blocking an event")
	insert, db := sqlBlock(s.T, text), v.database.Open(s)
	if v.database.Driver.Dialect == sqldb.MySQL {
		insert = strings.Replace(insert, "CURRENT_TIMESTAMP", firstSubmatch(s.T, text, "by `(.*?)`"), 1)
	}
	for _, key := range s.poisonedKeys(v) {
		if strings.HasPrefix(key, prefix) {
			runScript(s.T, db, strings.NewReplacer("stock-status", v.routes[0].handler, "event-1", key).Replace(insert))
		}
	}
}

// applied returns the ids of the events that have had an effect, in order.
func (s *shop) applied(f effect) []string {
	query := "SELECT event_id FROM orders WHERE effect = '" + string(f) + "' ORDER BY turn"
	return slices.Concat(column(s.T, s.db, query), column(s.T, s.billingDB, query))
}

// settle publishes a sale of each order, and waits for its effects. Their handlers have then passed all earlier messages.
// Unlike a new state, a sale hides no state that was lost or overwritten.
func (s *shop) settle() {
	s.Helper()
	ids := idsOf(s.publishNext(sold, "marker"))
	for _, r := range slices.Concat(s.stock.routes, s.billing.routes) {
		for _, f := range without(r.effects, []effect{savesState}) {
			s.awaitNone("sales without their "+string(f), func() []string { return without(ids, s.applied(f)) })
		}
	}
}

// verify requeues stock's remaining dead letters, and checks all effects, before and after a duplicate of each event.
func (s *shop) verify() {
	s.Helper()
	s.settle()
	s.repair(s.stock, "requeue --all")
	s.checkEffects()
	s.publishTo(s.topic, s.eventsWhere(func(e shopEvent) bool { return e.Label != expired && e.Label != discarded }))
	s.checkEffects()
	for _, v := range []service{s.stock, s.billing} {
		require.NotContains(s, s.repair(v, "list --json"), "event_id", "dead letters of %s", v.name)
	}
}

func (s *shop) checkEffects() {
	s.Helper()
	s.settle()
	for _, f := range []effect{invoices, bills, mails} {
		s.wantOnce(string(f), s.applied(f), func(e shopEvent) bool { return f.appliesTo(e) && e.Label != discarded })
	}
	var charged []string
	for _, id := range s.charged.Range {
		charged = append(charged, id.(string))
	}
	s.wantOnce("charge", charged, invoices.appliesTo)
	for _, order := range shopOrders {
		s.wantNewestState(order)
	}
	if s.Failed() {
		s.FailNow()
	}
}

func (s *shop) wantOnce(what string, got []string, isWanted func(shopEvent) bool) {
	s.Helper()
	wanted := idsOf(s.eventsWhere(isWanted))
	assert.Empty(s, without(wanted, got), "lost: %s", what)
	assert.Empty(s, without(got, wanted), "doubled or unwanted: %s", what)
}

// wantNewestState checks that stock has an order's newest state, and has never replaced a state by an older one.
func (s *shop) wantNewestState(order string) {
	s.Helper()
	published := idsOf(s.eventsWhere(func(e shopEvent) bool { return savesState.appliesTo(e) && e.OrderID == order }))
	newest := -1
	for _, id := range s.applied(savesState) {
		if i := slices.Index(published, id); i >= 0 {
			assert.Greater(s, i, newest, "%s has overwritten a state that was not older", id)
			newest = i
		}
	}
	assert.Equal(s, len(published)-1, newest, "lost: the newest state of order %s", order)
}
