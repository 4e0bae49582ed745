//go:build unix

package manyhandlers_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// The released examples/cqrs calls broker.Open for each handler. Today's has the same groups on ForGroup, and more.
func TestLiveServiceMovesToForGroupAndBack(t *testing.T) {
	if !need.Long() {
		t.Skip("it builds an earlier release: run make test-long SUITES=tests/manyhandlers")
	}
	t.Parallel()
	root := baseline.CurrentRoot(t)
	released, current := buildRelease(t, baseline.Commit44a8dc1.Checkout(t)), buildRelease(t, root)
	onBothBrokers(t, stockHandler, func(r *rig) {
		d := newDeployment(r, root)
		alsoStatus := "--also-group=" + d.prefix + "-" + statusHandler
		d.stops = []func(){d.start(released), d.start(released)}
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

func buildRelease(t *testing.T, root string) release {
	return release{service: build(t, root, "examples/cqrs"), poisoned: build(t, root, "ordering/broker/poisoned")}
}

// exampleMessage has the fields of all messages of examples/cqrs.
type exampleMessage struct {
	kind string

	EventID, CommandID, OrderID, Product, Status string `json:",omitempty"`
	Version                                      int    `json:",omitempty"`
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

func newDeployment(r *rig, root string) *deployment {
	source := testdb.Must(os.ReadFile(filepath.Join(root, "examples/cqrs/main.go")))(r)
	for _, table := range regexp.MustCompile(`CREATE TABLE .*`).FindAllString(string(source), -1) {
		testdb.Exec(r, r.db, table)
	}
	testdb.Exec(r, r.db, recordEffects)
	return &deployment{rig: r, publisher: r.openPublisher(broker.Config{Key: deduplicator.FromJSON("OrderID")})}
}

// start adds an instance, and waits for its readiness probe. Stop requires a graceful shutdown.
func (d *deployment) start(of release) (stop func()) {
	listener := testdb.Must(new(net.ListenConfig).Listen(d.Context(), "tcp", "127.0.0.1:0"))(d)
	address := listener.Addr().String()
	require.NoError(d, listener.Close())

	var log strings.Builder
	cmd := exec.CommandContext(context.WithoutCancel(d.Context()), of.service, "-prefix", d.prefix, "-address", address)
	cmd.Env, cmd.Stderr = append(cmd.Environ(), "BROKER_URL="+d.url, "POSTGRES_DSN="+d.database.DSN), &log
	require.NoError(d, cmd.Start())
	stop = sync.OnceFunc(func() {
		hanging := time.AfterFunc(patience, func() { _ = cmd.Process.Kill() })
		defer hanging.Stop()
		assert.NoError(d, errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait()))
	})
	d.Cleanup(func() {
		stop()
		d.checkLog(log.String())
	})
	require.Eventually(d, func() bool {
		response, err := http.Get("http://" + address + "/readyz")
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	}, patience, pollInterval, "the instance is not ready")
	return stop
}

// rollTo replaces one instance at a time.
func (d *deployment) rollTo(next release) {
	for i, stop := range d.stops {
		d.underTraffic(func() {
			d.stops[i] = d.start(next)
			stop()
		})
	}
}

const trafficOrders = 32

// underTraffic publishes while change runs, and then twice more for each order. It waits for the effects.
func (d *deployment) underTraffic(change func()) {
	ctx, cancel := context.WithCancel(d.Context())
	var producer sync.WaitGroup
	defer producer.Wait()
	defer cancel()
	producer.Go(func() {
		for ctx.Err() == nil && assert.NoError(d, d.step()) {
			time.Sleep(20 * time.Millisecond)
		}
	})
	change()
	cancel()
	producer.Wait()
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
	var messages []*message.Message
	for _, payload := range payloads {
		msg := message.NewMessage(watermill.NewUUID(), must(json.Marshal(payload)))
		msg.Metadata.Set("name", payload.kind)
		messages = append(messages, msg)
	}
	return d.publisher.Publish(d.prefix+topic, messages...)
}

// sellByCommand uses what only today's example has. The released one has no relay, so the outbox must then be empty.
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
