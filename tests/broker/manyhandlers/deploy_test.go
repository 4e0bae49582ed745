//go:build unix

package manyhandlers_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// In 44a8dc11, examples/cqrs calls broker.Open for each handler. Its successor has the same groups on ForGroup, and runs
// here on today's library.
func TestLiveServiceMovesToForGroupAndBack(t *testing.T) {
	if !need.Long() {
		t.Skip("it builds an earlier release: run make test-long SUITES=tests/broker/manyhandlers")
	}
	t.Parallel()
	released := buildRelease(t, baseline.Commit44a8dc1.Checkout(t), "examples/cqrs")
	current := buildRelease(t, baseline.CurrentRoot(t), "tests/broker/manyhandlers/testdata/released")
	onBothBrokers(t, stockHandler, func(r *rig) {
		d := newDeployment(r)
		alsoStatus := "--also-group=" + d.prefix + "-" + statusHandler
		d.stops = []func(){d.launch(released.service).stop, d.launch(released.service).stop}
		d.underTraffic(func() {})

		failed := d.poison("released")
		d.rollTo(current)
		d.removeCause("released")
		require.Error(d, d.requeueAll(current.poisoned), "an old dead letter names only its own group")
		d.awaitDeadLetters(handlerOf, statusHandler)
		require.NoError(d, d.requeueAll(current.poisoned, alsoStatus))
		d.expect(failed...)

		d.sellByCommand()
		failed = d.poison("current")
		d.rollTo(released)
		d.removeCause("current")
		require.NoError(d, d.requeueAll(released.poisoned, alsoStatus))
		d.expect(failed...)

		d.underTraffic(func() {})
		for _, stop := range d.stops {
			stop()
		}
		d.requireOnlyEffects(d.want)
		d.awaitDeadLetters(handlerOf)
	})
}

// The handlers that both releases have.
const (
	stockHandler  = "warehouse-stock"
	statusHandler = "warehouse-status"
)

// release has the paths of a checkout's programs.
type release struct{ service, poisoned string }

func buildRelease(t *testing.T, root, service string) release {
	return release{service: build(t, root, service), poisoned: build(t, root, "ordering/broker/poisoned")}
}

// deployment is examples/cqrs on two instances.
type deployment struct {
	*rig
	publisher *broker.Publisher
	stops     []func() // one for each running instance
	steps     int      // of the traffic so far
	want      []string // effects
}

// recordEffects makes each write of the two handlers visible. Each event has its own product or status.
const recordEffects = `
CREATE FUNCTION record_effect() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
	INSERT INTO effects VALUES (TG_ARGV[0] || ' ' || (to_jsonb(NEW) ->> TG_ARGV[0]));
	RETURN NULL;
END $$;
CREATE TRIGGER sold AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION record_effect('product');
CREATE TRIGGER saved AFTER INSERT OR UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION record_effect('status')`

const addProduct = "INSERT INTO stock VALUES ($1, 10)"

func newDeployment(r *rig) *deployment {
	r.createTables("testdata/released/main.go")
	testdb.Exec(r, r.db, recordEffects)
	return &deployment{rig: r, publisher: r.openPublisher(broker.Config{Key: deduplicator.FromJSON("OrderID")})}
}

// rollTo replaces one instance at a time.
func (d *deployment) rollTo(next release) {
	for i, stop := range d.stops {
		d.underTraffic(func() {
			d.stops[i] = d.launch(next.service).stop
			stop()
		})
	}
}

const trafficOrders = 32

// underTraffic publishes while change runs, and then twice more for each order. It waits for the effects.
func (d *deployment) underTraffic(change func()) {
	d.repeatDuring(change, d.step)
	for range 2 * trafficOrders {
		require.NoError(d, d.step())
	}
	d.awaitEffects(d.want...)
}

// step sends a new sale and a new status. Before them come a duplicate of a much earlier sale and a late status, so that
// each release meets the keys and versions that the other has stored.
func (d *deployment) step() error {
	d.steps++
	sale := func(step int) exampleMessage {
		id := fmt.Sprint(step)
		return exampleMessage{kind: "ProductSold", EventID: "sale" + id, OrderID: fmt.Sprint(step % trafficOrders), Product: id}
	}
	id, order := fmt.Sprint(d.steps), sale(d.steps).OrderID
	messages := []exampleMessage{{kind: "NoteAdded", OrderID: order, Version: 1 << 30}}
	if d.steps > trafficOrders {
		late := exampleMessage{kind: "StatusChanged", EventID: "late" + id, OrderID: order, Status: "late", Version: 1}
		messages = append(messages, sale(d.steps/2), late)
	}
	status := exampleMessage{kind: "StatusChanged", EventID: "status" + id, OrderID: order, Status: id, Version: 1 + d.steps}
	d.want = append(d.want, "product "+id, "status "+id)
	if _, err := d.db.ExecContext(d.Context(), addProduct, id); err != nil {
		return err
	}
	return d.publish(".events", append(messages, sale(d.steps), status)...)
}

func (d *deployment) publish(topic string, payloads ...exampleMessage) error {
	return d.publisher.Publish(d.prefix+topic, encode(payloads...)...)
}

// sellByCommand uses what only the later example has. The earlier one has no relay, so the outbox must then be empty.
func (d *deployment) sellByCommand() {
	testdb.Exec(d, d.db, addProduct, "pear")
	command := exampleMessage{kind: "SellProduct", CommandID: "pear", OrderID: "0", Product: "pear"}
	require.NoError(d, d.publish(".commands", command, command))
	d.expect("product pear")
	d.awaitEmptyOutbox()
}

// poison makes a dead letter in each of the two handlers, for a product and a status of the given name.
// Their orders differ, because a dead letter that stays also keeps the later ones of its key.
func (d *deployment) poison(name string) (effects []string) {
	testdb.Exec(d, d.db, "ALTER TABLE orders ADD CONSTRAINT known_status CHECK (status <> '"+name+"')")
	require.NoError(d, d.publish(".events",
		exampleMessage{kind: "ProductSold", EventID: "sale" + name, OrderID: "sold" + name, Product: name},
		exampleMessage{kind: "StatusChanged", EventID: "status" + name, OrderID: name, Status: name, Version: 1},
	))
	d.awaitDeadLetters(handlerOf, stockHandler, statusHandler)
	return []string{"product " + name, "status " + name}
}

// removeCause lets the events of poison succeed, once they are requeued.
func (d *deployment) removeCause(name string) {
	testdb.Exec(d, d.db, addProduct, name)
	testdb.Exec(d, d.db, "ALTER TABLE orders DROP CONSTRAINT known_status")
}

func (d *deployment) expect(effects ...string) {
	d.want = append(d.want, effects...)
	d.awaitEffects(effects...)
}
