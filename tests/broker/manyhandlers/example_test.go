//go:build unix

package manyhandlers_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

const (
	stockHandler = "warehouse-stock"
	addProduct   = "INSERT INTO stock VALUES ($1, 10)"
)

func TestExampleKeepsEachOrdersSequenceThroughBacklogsRestartsAndAKill(t *testing.T) {
	t.Parallel()
	example, starts := buildExample(t, nil), 2
	if need.Long() {
		starts = 5
	}
	onBothBrokers(t, stockHandler, func(r *rig) {
		s := newShop(r)
		for range starts {
			s.stopAll()
			placed := s.sendToEveryHandler(40)
			s.startTwo(example)
			s.awaitEffects(s.want...)
			require.NoError(s, s.advance(placed, "paid", "shipped")) // The next stop interrupts these.
		}

		lock := s.lockEffects()
		placed := s.sendToEveryHandler(40)
		blocked := s.awaitBlockedInstance(s.running[0].address, s.running[1].address)
		victim := slices.IndexFunc(s.running, func(i *instance) bool { return i.address == blocked })
		s.running[victim].kill()
		require.NoError(s, lock.Rollback())
		s.running[victim] = s.launch(example)
		s.awaitEffects(s.want...)
		require.NoError(s, s.advance(placed, "paid", "shipped"))

		s.finish()
		s.requireSequences()
	})
}

// withNotes is a release that adds the type OrderNoted to the event group.
var withNotes = map[string]string{
	"cqrs.NewGroupEventHandler(onPaid),": "cqrs.NewGroupEventHandler(onPaid), cqrs.NewGroupEventHandler(onNoted),",
	"func onPaid(": `type OrderNoted OrderPaid

func onNoted(ctx context.Context, event *OrderNoted) error {
	_, err := middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO effects VALUES ($1)", event.EventID)
	return err
}

func onPaid(`,
}

// The producer is deployed too early, and is not rolled back.
func TestExampleLosesNoEventOfABusyNewTypeInARollingDeployAndItsRollback(t *testing.T) {
	t.Parallel()
	previous, next := buildExample(t, nil), buildExample(t, withNotes)
	onBrokerInTurn(t, 1, stockHandler, func(r *rig) {
		s := newShop(r)
		var notes []string
		send := func(noted, others int) error { // Each shard has the new type ahead of the other orders' events.
			batch := events(s.newOrders(noted), "noted")
			for _, note := range batch {
				notes = append(notes, note.EventID)
			}
			return cmp.Or(s.publish(".orders", batch...), s.advance(s.newOrders(others), lifecycle...))
		}
		replace := func(i int, binary string) {
			s.repeatDuring(func() { s.replace(i, binary) }, func() error { return send(2, 1) })
			require.NoError(s, send(100, 25))
			s.awaitEffects(s.want...)
			s.awaitAppliedOrPoisoned(notes)
		}
		s.startTwo(previous)
		replace(0, next)
		replace(1, next)
		replace(0, previous)
		replace(1, previous)

		s.requeue(nil) // too early
		require.GreaterOrEqual(s, s.awaitAppliedOrPoisoned(notes), 100)

		s.stopAll()
		log := s.running[0].log.String() + s.running[1].log.String()
		require.NotEmpty(s, regexp.MustCompile(`poisoned attempt=1 .*unknown type`).FindString(log))
		require.Empty(s, regexp.MustCompile(`attempt=2 .*unknown type`).FindString(log), "retries would stall the shard")

		s.startTwo(next)
		s.requeue(nil)
		s.want = append(s.want, notes...)
		s.finish()
		s.requireSequences()
	})
}

func TestExamplePoisonsARenamedTypeUntilItHasAnAlias(t *testing.T) {
	t.Parallel()
	example, withoutAlias := buildExample(t, nil), buildExample(t, map[string]string{`"OrderSent": "OrderShipped"`: ""})
	onBrokerInTurn(t, 0, stockHandler, func(r *rig) {
		s := newShop(r)
		sent := func(order string) exampleMessage {
			s.want = append(s.want, "shipped "+order)
			return exampleMessage{kind: "OrderSent", EventID: order, OrderID: order}
		}
		s.running = []*instance{s.launch(withoutAlias)}
		require.NoError(s, s.publish(".orders", sent("event")))
		s.schedule(sent("timer"))
		s.awaitDeadLetters(s.idOfUnknownType, "event", "timer")
		s.requeue(nil)
		s.awaitDeadLetters(s.idOfUnknownType, "event", "timer")

		s.replace(0, example)
		s.schedule(sent("later timer"))
		s.requeue(nil)
		s.finish()
	})
}

func TestExampleIsQuietUntilItPoisonsMessagesWithoutTheirType(t *testing.T) {
	t.Parallel()
	example := buildExample(t, nil)
	onBrokerInTurn(t, 1, stockHandler, func(r *rig) {
		s := newShop(r)
		healthy := s.launch(example)
		placed := s.sendToEveryHandler(1)
		s.awaitEffects(s.want...)
		s.awaitEmptyOutbox()
		healthy.stop()
		require.Empty(s, regexp.MustCompile(`.*( WARN | ERROR |are skipped).*`).FindAllString(healthy.log.String(), -1))

		s.running = []*instance{s.launch(example)}
		order := placed[0]
		command := exampleMessage{kind: "PlaceOrder", CommandID: "command", OrderID: "resent"}
		for topic, payload := range map[string]exampleMessage{
			".commands.PlaceOrder":    command,
			".commands.ReturnProduct": {kind: "ReturnProduct", CommandID: "return", OrderID: order, Product: order},
			".orders":                 {kind: "OrderPaid", EventID: "payment", OrderID: order},
			".events":                 {kind: "ProductSold", EventID: "sale", OrderID: order, Product: order},
		} {
			msg := encode(payload)[0]
			msg.Metadata = message.Metadata{"__TypeId__": payload.kind}
			if payload.CommandID == "return" {
				msg.Metadata.Set("name", "OrderViewed") // Only the event group ignores this type.
			}
			require.NoError(s, s.publisher.Publish(s.prefix+topic, msg))
		}
		s.awaitDeadLetters(s.idOfUnknownType, "command", "return", "payment", "sale")

		require.NoError(s, s.publish(".commands.PlaceOrder", command)) // The dead letter has not used up its id.
		s.want = append(s.want, "sale resent", "placed resent")
		s.awaitEffects(s.want...)
		require.NoError(s, s.advance([]string{order, "resent"}, "shipped")) // The requeued payment must not undo this.
		s.requeue(func(msg *message.Message) { msg.Metadata.Set("name", msg.Metadata.Get("__TypeId__")) })
		s.want = append(s.want, "paid "+order, "sold "+order, "returned "+order)
		s.awaitEffects(s.want...)
		s.finish()
	})
}

// shop is the producer and the operator of examples/cqrs.
type shop struct {
	*rig
	publisher *broker.Publisher
	running   []*instance
	orders    int
	want      []string // effects
}

// recordWrites makes an effect of each handler's write, such as "paid 7".
const recordWrites = `
CREATE FUNCTION record_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
	CASE TG_TABLE_NAME
	WHEN 'history' THEN INSERT INTO effects VALUES (NEW.entry || ' ' || NEW.order_id);
	WHEN 'sales' THEN INSERT INTO effects VALUES ('sale ' || NEW.order_id);
	ELSE INSERT INTO effects VALUES ((CASE WHEN NEW.quantity < OLD.quantity THEN 'sold ' ELSE 'returned ' END) || NEW.product);
	END CASE;
	RETURN NULL;
END $$;
CREATE TRIGGER written AFTER INSERT ON history FOR EACH ROW EXECUTE FUNCTION record_write();
CREATE TRIGGER written AFTER INSERT ON sales FOR EACH ROW EXECUTE FUNCTION record_write();
CREATE TRIGGER written AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION record_write()`

func newShop(r *rig) *shop {
	r.createTables(exampleSource)
	testdb.Exec(r, r.db, recordWrites)
	return &shop{rig: r, publisher: r.openPublisher(broker.Config{
		Key: deduplicator.FromJSON("OrderID"),
		Topics: map[string][]string{
			r.prefix + ".orders":                 {r.prefix + "-lifecycle"},
			r.prefix + ".events":                 {r.group},
			r.prefix + ".commands.PlaceOrder":    {r.prefix + "-commands-PlaceOrder"},
			r.prefix + ".commands.ReturnProduct": {r.prefix + "-commands-ReturnProduct"},
		},
	})}
}

func (s *shop) startTwo(binary string) {
	s.running = []*instance{s.spawn(binary), s.spawn(binary)}
	for _, i := range s.running {
		i.awaitReady()
	}
}

func (s *shop) replace(i int, binary string) {
	defer s.running[i].stop()
	s.running[i] = s.launch(binary)
}

func (s *shop) stopAll() {
	for _, i := range s.running {
		i.stop()
	}
}

func (s *shop) newOrders(n int) (orders []string) {
	for range n {
		s.orders++
		orders = append(orders, fmt.Sprint(s.orders))
	}
	return orders
}

var (
	lifecycle  = []string{"placed", "paid", "shipped"}
	eventTypes = map[string]string{
		"placed": "OrderPlaced", "paid": "OrderPaid", "shipped": "OrderShipped", "noted": "OrderNoted",
	}
)

// events returns the given steps of each order. An event's id is its effect.
func events(orders []string, steps ...string) (all []exampleMessage) {
	for _, order := range orders {
		for _, step := range steps {
			all = append(all, exampleMessage{kind: eventTypes[step], EventID: step + " " + order, OrderID: order})
		}
	}
	return all
}

func (s *shop) publish(topic string, payloads ...exampleMessage) error {
	return s.publisher.Publish(s.prefix+topic, encode(payloads...)...)
}

// advance publishes events that must take effect.
func (s *shop) advance(orders []string, statuses ...string) error {
	all := events(orders, statuses...)
	for _, event := range all {
		s.want = append(s.want, event.EventID)
	}
	return s.publish(".orders", all...)
}

// sendToEveryHandler publishes the whole life of n orders, and places n others by command. Each of those sells and
// returns a product of its own. Every topic also gets duplicates.
func (s *shop) sendToEveryHandler(n int) (placed []string) {
	shipped, placed := s.newOrders(n), s.newOrders(n)
	require.NoError(s, s.advance(shipped, lifecycle...))
	batches := map[string][]exampleMessage{".orders": events(shipped, "paid")}
	for _, order := range placed {
		testdb.Exec(s, s.db, addProduct, order)
		for topic, payload := range map[string]exampleMessage{
			".orders":                 {kind: "OrderViewed"}, // It is ignored, and so needs no id.
			".events":                 {kind: "ProductSold", EventID: order},
			".commands.PlaceOrder":    {kind: "PlaceOrder", CommandID: order},
			".commands.ReturnProduct": {kind: "ReturnProduct", CommandID: order},
		} {
			payload.OrderID, payload.Product = order, order
			batches[topic] = append(batches[topic], payload)
		}
		s.want = append(s.want, "sale "+order, "placed "+order, "sold "+order, "returned "+order)
	}
	for topic, batch := range batches {
		require.NoError(s, s.publish(topic, slices.Repeat(batch, 2)...))
	}
	return placed
}

// schedule leaves a timer for the service's relay.
func (s *shop) schedule(event exampleMessage) {
	msg := encode(event)[0]
	delay.Message(msg, delay.For(2*time.Second))
	outbox := deduplicator.NewOutbox(testdb.Must(deduplicator.Open(s.Context(), s.db))(s), s.publisher)
	tx := testdb.Must(s.db.BeginTx(s.Context(), nil))(s)
	require.NoError(s, outbox.Publish(s.Context(), tx, s.prefix+".orders", msg))
	require.NoError(s, tx.Commit())
}

func (s *shop) requeue(correct func(*message.Message)) {
	all := func(broker.DeadLetter) bool { return true }
	require.Positive(s, testdb.Must(s.poisonQueue().Requeue(s.Context(), all, broker.RepairOptions{Correct: correct}))(s))
}

// idOfUnknownType requires that onlyTypes has poisoned the message.
func (s *shop) idOfUnknownType(letter *message.Message) string {
	require.Contains(s, letter.Metadata.Get("reason_poisoned"), "unknown type")
	var payload exampleMessage
	require.NoError(s, json.Unmarshal(letter.Payload, &payload))
	return cmp.Or(payload.EventID, payload.CommandID)
}

// awaitAppliedOrPoisoned waits until none of the events is missing, and returns the number of dead letters.
func (s *shop) awaitAppliedOrPoisoned(ids []string) int {
	const query = "SELECT unnest($1::text[]) EXCEPT SELECT effect FROM effects EXCEPT SELECT unnest($2::text[])"
	for deadline := time.Now().Add(patience); ; time.Sleep(time.Second) {
		var poisoned []string
		for letter, err := range s.poisonQueue().List(s.Context(), nil) {
			require.NoError(s, err)
			poisoned = append(poisoned, s.idOfUnknownType(letter.Message))
		}
		missing := s.sample(query, ids, poisoned)
		if missing == "" {
			s.Logf("%d events of the new type have taken effect, or are among %d dead letters", len(ids), len(poisoned))
			return len(poisoned)
		}
		require.True(s, time.Now().Before(deadline), "lost events: %s", missing)
	}
}

// finish requires each effect once, every order shipped, and no dead letter.
func (s *shop) finish() {
	s.awaitEffects(s.want...)
	s.stopAll()
	s.requireOnlyEffects(s.want)
	require.Empty(s, s.sample("SELECT order_id FROM history EXCEPT SELECT id FROM orders WHERE status = 'shipped'"),
		"orders in an older status")
	s.awaitDeadLetters(handlerOf)
}

// requireSequences reads the history, because the example's status moves forward in any case.
func (s *shop) requireSequences() {
	require.Empty(s, s.sample("SELECT order_id FROM history GROUP BY order_id "+
		"HAVING string_agg(entry, ' ' ORDER BY seq) <> 'placed paid shipped'"), "orders whose events ran out of sequence")
	s.Logf("%d orders were placed, paid and shipped in sequence", testdb.Count(s, s.db, "SELECT count(*) FROM orders"))
}
