package system_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	clients "github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/upgrade"
)

// The versions of the README's service.
const lastRelease, currentCode = "release", "current"

// The README's service has an outbox, a ledger call and KeyFor here. The last release and today's code run it side by
// side, under traffic with duplicates and ties. Each is killed during a call, which the other must repeat with the same
// keys. Then today's code runs alone, and is rolled back. Each must poison a tie with an event that the other has applied.
func TestRollingDeployOfTheREADMEsServiceKeepsEffectsAndIdempotencyKeys(t *testing.T) {
	t.Parallel()
	if env.Number(t, "DEPLOY_ROUNDS", 0) == 0 {
		t.Skip("make test-deploy runs it, or set DEPLOY_ROUNDS")
	}
	binaries := map[string]string{
		lastRelease: buildBilling(t, baseline.Last.SharedCheckout(t), func(code string) string { return code }),
		currentCode: buildBilling(t, baseline.CurrentRoot(t), upgrade.Code),
	}
	urls := map[string]string{"kafka": "kafka://" + services.Value(t, services.Kafka), "amqp": services.Value(t, services.AMQP)}
	for name, url := range urls {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBilling(t, url, binaries)
			b.deploy(lastRelease)
			stopTraffic := b.startTraffic()
			defer stopTraffic()
			b.awaitEffectsOf(lastRelease)
			b.applyAlone(lastRelease, newStatusEvent(upgradedOrder, 1))

			b.deploy(currentCode)
			b.awaitEffectsOf(currentCode, lastRelease)
			b.killDuringACall(lastRelease)
			b.deploy(lastRelease)
			b.awaitEffectsOf(currentCode, lastRelease)
			b.killDuringACall(currentCode)
			b.deploy(currentCode)
			b.end(lastRelease, (*child.Process).Terminate)
			b.awaitEffectsOf(currentCode)
			b.applyAlone(currentCode, b.newTie(upgradedOrder, 1), newStatusEvent(upgradedOrder, 2))
			b.applyAlone(currentCode, newStatusEvent(rolledBackOrder, 1))

			b.deploy(lastRelease)
			b.end(currentCode, (*child.Process).Terminate)
			b.awaitEffectsOf(lastRelease)
			b.applyAlone(lastRelease, b.newTie(rolledBackOrder, 1), newStatusEvent(rolledBackOrder, 2))
			b.accountFor(stopTraffic())
		})
	}
}

// buildBilling compiles the last release's examples/readme and testdata/billing against the checkout at root.
func buildBilling(t *testing.T, root string, adapt func(code string) string) (binary string) {
	readme := manual.Read(t, baseline.Last.SharedCheckout(t)+"/examples/readme/main.go")
	for printed, edited := range map[string]string{
		`"orders"`:                 "job.Topic",
		`"stock"`:                  "job.Topic",
		`"orders.stock.poison"`:    `job.Topic+".poison"`,
		`FromMetadata("event_id")`: `FromMetadata("event_id"), middleware.Outbox(addBilling(router, store, publisher))`,
		`subscriber, saveStatus`:   "subscriber, billAndSaveStatus",
	} {
		require.Contains(t, readme, printed)
		readme = strings.ReplaceAll(readme, printed, edited)
	}
	return manual.Build(t, root, nil, map[string]string{
		"main.go": adapt(readme), "billing.go": adapt(manual.Read(t, "testdata/billing/billing.go")),
	})
}

// billing is a trial of that service. Its workers are named after their versions.
type billing struct {
	*trial
	binaries map[string]string
	job      struct{ Version, DSN, BrokerURL, Topic, ProviderURL string }

	// The trial's mutex guards these.
	calls     map[string][]providerCall // by event
	invoices  map[string]bool           // by UUID
	ties      []string                  // the ids of those that were sent
	holdNext  string                    // The provider never answers the next call of this version.
	heldEvent string                    // the event of that call
}

type providerCall struct{ version, keys string }

const billingOrders, billingShards = 32, 8 // The latter is the default of broker.Open.

// These orders get none of the traffic. Each has two versions, of which the first is applied before a deploy, and the
// second after it.
const (
	upgradedOrder = billingOrders + iota
	rolledBackOrder

	eventsBesideTraffic = 4
)

func newBilling(t *testing.T, brokerURL string, binaries map[string]string) *billing {
	database, topic := testdb.Create(t, testdb.PGX), "billing-"+watermill.NewShortUUID()
	b := &billing{
		trial:    &trial{T: t, db: database.Open(t), workers: map[string]*child.Process{}},
		binaries: binaries, calls: map[string][]providerCall{}, invoices: map[string]bool{},
	}
	b.exec("CREATE TABLE effects (event text NOT NULL, invoice text NOT NULL, version text NOT NULL)")
	provider := httptest.NewServer(http.HandlerFunc(b.serveCall))
	t.Cleanup(provider.Close)
	b.job.DSN, b.job.BrokerURL, b.job.Topic, b.job.ProviderURL = database.DSN, brokerURL, topic, provider.URL

	audit := topic + "-audit"
	publisher, subscriber, err := clients.Open(brokerURL, clients.Config{
		Group: audit, Key: ordering.FromMetadata("order_id"), Topics: map[string][]string{topic: {topic}},
	}, nil)
	require.NoError(t, err)
	b.publisher, b.Topic = publisher, topic
	invoices := check(subscriber.Subscribe(t.Context(), topic+".invoices"))(t)
	var listening sync.WaitGroup
	listening.Go(func() {
		for invoice := range invoices {
			b.mu.Lock()
			b.invoices[invoice.UUID] = true
			b.mu.Unlock()
			invoice.Ack()
		}
	})
	t.Cleanup(func() {
		for name := range b.workers {
			b.kill(name)
		}
		assert.NoError(t, subscriber.Close())
		assert.NoError(t, publisher.Close())
		listening.Wait()
		if !strings.HasPrefix(brokerURL, "kafka:") {
			for _, suffix := range []string{"", ".poison", ".invoices"} {
				rabbitmq.Drop(t, brokerURL, topic+suffix, billingShards, topic, audit)
			}
		}
	})
	return b
}

func (b *billing) serveCall(_ http.ResponseWriter, request *http.Request) {
	query := request.URL.Query()
	event, call := query.Get("event"), providerCall{query.Get("version"), query.Get("keys")}
	b.mu.Lock()
	b.calls[event] = append(b.calls[event], call)
	isHeld := call.version == b.holdNext
	if isHeld {
		b.holdNext, b.heldEvent = "", event
	}
	b.mu.Unlock()
	if isHeld {
		_, _ = io.Copy(io.Discard, request.Body) // Only then does the server notice that the caller has gone.
		<-request.Context().Done()
	}
}

func (b *billing) deploy(version string) {
	b.job.Version = version
	b.workers[version] = child.SpawnBinary(b.T, b.binaries[version], b.job)
}

// awaitEffectsOf waits until each of the versions has handled further events.
func (b *billing) awaitEffectsOf(versions ...string) {
	for _, version := range versions {
		effects := "effects WHERE version = '" + version + "'"
		b.awaitRows(b.rows(effects)+billingOrders, effects)
	}
}

// applyAlone publishes events of one order while only one version runs, and waits for the effect of the last event.
func (b *billing) applyAlone(version string, events ...*message.Message) {
	require.NoError(b, b.publisher.Publish(b.Topic, events...))
	last := events[len(events)-1].Metadata.Get("event_id")
	b.awaitRows(1, "effects WHERE version = '"+version+"' AND event = '"+last+"'")
}

// killDuringACall returns when the other version has repeated that call.
func (b *billing) killDuringACall(version string) {
	b.mu.Lock()
	b.holdNext, b.heldEvent = version, ""
	b.mu.Unlock()
	b.awaitLocked("call of "+version, func() bool { return b.heldEvent != "" })
	b.kill(version)
	b.awaitLocked("repetition of that call", func() bool {
		return slices.ContainsFunc(b.calls[b.heldEvent], func(call providerCall) bool { return call.version != version })
	})
}

func (b *billing) awaitLocked(what string, condition func() bool) {
	b.await(what, func() error {
		b.mu.Lock()
		defer b.mu.Unlock()
		if !condition() {
			return context.DeadlineExceeded
		}
		return nil
	})
}

// startTraffic keeps publishing the next version of each order, and a duplicate of an earlier event for every fourth.
// For every sixteenth, a tie with the previous version comes first. Stop returns the last version.
func (b *billing) startTraffic() (stop func() (lastVersion int)) {
	ctx, cancel := context.WithCancel(b.Context())
	var producer sync.WaitGroup
	version := 0
	producer.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(500 * time.Millisecond) {
			version++
			var burst []*message.Message
			for order := range billingOrders {
				if version > 1 && order%16 == version%16 {
					burst = append(burst, b.newTie(order, version-1))
				}
				burst = append(burst, newStatusEvent(order, version))
				if order%4 == version%4 {
					burst = append(burst, newStatusEvent(order, 1+(order*7)%version))
				}
			}
			assert.NoError(b, b.publisher.Publish(b.Topic, burst...))
		}
	})
	return func() int { cancel(); producer.Wait(); return version }
}

// newStatusEvent has an id that looks like a UUID, because the library compares the spellings of those.
func newStatusEvent(order, version int) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), fmt.Appendf(nil, `{"ID": "%d", "Status": "%d"}`, order, version))
	msg.Metadata = message.Metadata{
		"event_id": fmt.Sprintf("%08X-ABCD-4000-8000-%012X", order, version),
		"order_id": strconv.Itoa(order), "version": strconv.Itoa(version),
	}
	return msg
}

// newTie returns an event with a new id and another payload at an order's version.
func (b *billing) newTie(order, version int) *message.Message {
	tie, id := newStatusEvent(order, version), fmt.Sprintf("tie-%d-%d", order, version)
	tie.Payload, tie.Metadata["event_id"] = fmt.Appendf(nil, `{"ID": "%d", "Status": "tie"}`, order), id
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ties = append(b.ties, id)
	return tie
}

// accountFor requires one effect, one invoice and one pair of idempotency keys for each event. The ties must have none
// of these, and be the only dead letters.
func (b *billing) accountFor(lastVersion int) {
	b.awaitRows(billingOrders, fmt.Sprintf("orders WHERE status = '%d'", lastVersion))
	events := billingOrders*lastVersion + eventsBesideTraffic
	assert.Equal(b, events, b.count("SELECT COUNT(DISTINCT event) FROM effects"), "events with an effect")
	assert.Equal(b, events, b.rows("effects"), "effects")

	queue := check(clients.NewPoisonQueue(b.job.BrokerURL, clients.Config{Group: b.Topic}, b.Topic+".poison", clients.PoisonOptions{}))(b)
	poisoned := map[string]bool{} // A kill can repeat a dead letter.
	for letter, err := range queue.List(b.Context(), nil) {
		require.NoError(b, err)
		poisoned[letter.Message.Metadata.Get("event_id")] = true
		assert.Contains(b, string(letter.Message.Payload), "tie", "an event is poisoned: %v", letter.Message.Metadata)
	}

	testdb.Await(b, b.db, 0, "SELECT COUNT(*) FROM output_messages")
	var committed string
	require.NoError(b, b.db.QueryRowContext(b.Context(), "SELECT string_agg(invoice, ' ') FROM effects").Scan(&committed))
	b.awaitLocked("invoices of all effects", func() bool {
		return !slices.ContainsFunc(strings.Fields(committed), func(invoice string) bool { return !b.invoices[invoice] })
	})

	b.mu.Lock()
	defer b.mu.Unlock()
	assert.ElementsMatch(b, b.ties, slices.Collect(maps.Keys(poisoned)), "dead letters")
	assert.Len(b, b.invoices, events, "invoices")
	keys := map[string]bool{}
	for event, calls := range b.calls {
		for _, call := range calls {
			keys[call.keys] = true
			assert.Equal(b, calls[0].keys, call.keys, "the idempotency keys of %s: %v", event, calls)
		}
	}
	assert.Len(b, keys, events, "pairs of idempotency keys")
	b.Logf("%d ties; %d events, %d of them on today's code", len(b.ties), events, b.rows("effects WHERE version = '"+currentCode+"'"))
}
