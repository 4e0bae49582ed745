//go:build unix

package manyhandlers_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

func TestServiceWith25HandlersHasEachEffectOnceAfterFaultsAndOneRepair(t *testing.T) {
	t.Parallel()
	poisoned := build(t, baseline.CurrentRoot(t), "ordering/broker/poisoned")
	clients, orders := []string{"own"}, 12
	if need.Long() {
		clients, orders = append(clients, "watermill"), 50
	}
	for _, client := range clients {
		t.Run(client, func(t *testing.T) {
			onBothBrokers(t, "warehouse-status", func(r *rig) { newTrial(r, orders, client == "watermill").run(poisoned) })
		})
	}
}

// In each round, every handler gets a message for every order.
const (
	waitingRound = iota + 1 // Its carriers are booked late.
	killRound
	cutRound
	badRound
	lastRound // An order's messages run in sequence, so this round ends after all duplicates and requeued messages.
)

// faults has the effects that fail until the repair, and whether their error is permanent.
var faults = map[string]bool{
	"warehouse-pay " + messageName("payOrder", "order0", badRound):           false,
	"warehouse-view0 " + messageName("orderPlaced", "order1", badRound):      false,
	"warehouse-view3 " + messageName("orderPlaced", "order1", badRound):      true, // the same event in a second handler
	"warehouse-history " + messageName("orderShipped", "order2", badRound):   true,
	"warehouse-carriers " + messageName("carrierBooked", "order3", badRound): true, // The read model waits for the repair.
}

// trial is one run of the service in service_test.go.
type trial struct {
	*rig
	settings settings
	orders   []string
	bus      *cqrs.EventBus

	brokerProxy, databaseProxy *proxy.Proxy
	instances                  map[string]*child.Process // by name
}

func newTrial(r *rig, orders int, watermillClients bool) *trial {
	t := &trial{rig: r, instances: map[string]*child.Process{}}
	for i := range orders {
		t.orders = append(t.orders, fmt.Sprint("order", i))
	}
	testdb.Exec(t, t.db, "CREATE TABLE faults (effect text, is_permanent boolean)")
	for effect, isPermanent := range faults {
		testdb.Exec(t, t.db, "INSERT INTO faults VALUES ($1, $2)", effect, isPermanent)
	}

	address, newProxy := testdb.Must(url.Parse(t.url))(t), proxy.New
	if t.isKafka() {
		newProxy = proxy.NewKafka
	}
	t.brokerProxy = newProxy(t, address.Host)
	address.Host = t.brokerProxy.Address
	database := t.database.Through(t, func(upstream string) string {
		t.databaseProxy = proxy.New(t, upstream)
		return t.databaseProxy.Address
	})
	t.settings = settings{Prefix: t.prefix, BrokerURL: address.String(), DSN: database.DSN, WatermillClients: watermillClients}
	t.bus = newBus(t.openPublisher(broker.Config{
		Shards: shards, Key: orderID, WatermillClients: watermillClients,
		Topics: map[string][]string{t.prefix + ".commands": t.settings.groupsOf("place", "pay", "ship")},
	}), t.prefix)
	return t
}

func (t *trial) run(poisoned string) {
	t.forEachOrder(func(order string) { // The events of this backlog are published while the first instance starts.
		send(t, once, newMessage[placeOrder](order, waitingRound))
		send(t, once, newMessage[payOrder](order, waitingRound))
	})
	t.start()
	t.start()
	t.sendRound(waitingRound, twice)
	t.awaitNone("too few shipments are held", "SELECT count(*)::text FROM held_messages HAVING count(*) < $1", len(t.orders))
	t.killBeforeCommit()
	t.cutBeforeAck()

	// The read model has begun to wait before these messages are sent, so it outlasts all their attempts. They have no
	// duplicates, which could take effect in place of the requeued ones.
	t.sendRound(badRound, once)
	versionless := newMessage[statusChanged](t.orders[0], 0)
	send(t, once, versionless)
	irreparable := "warehouse-status " + versionless.ID
	t.awaitDeadLetters(t.effectOf, append(slices.Collect(maps.Keys(faults)), irreparable)...)
	t.forEachOrder(func(order string) { send(t, twice, newMessage[carrierBooked](order, waitingRound)) })
	t.awaitEffects(t.effectsUpTo(cutRound)...)
	require.Empty(t, t.sample("SELECT effect FROM effects JOIN faults USING (effect)"), "effects of failed attempts")

	testdb.Exec(t, t.db, "DELETE FROM faults")
	require.NoError(t, t.requeueAll(poisoned, "--any-order"))
	t.sendRound(lastRound, once)
	t.awaitEffects(t.effectsUpTo(lastRound)...)
	t.awaitNone("held messages", "SELECT reason FROM held_messages")
	t.awaitEmptyOutbox()
	for _, instance := range t.instances {
		instance.Terminate()
		assert.Contains(t, instance.Lines(), "closed")
	}
	t.requireOnlyEffects(t.effectsUpTo(lastRound))
	t.awaitDeadLetters(t.effectOf, irreparable)
}

// start adds an instance, and waits until it is ready.
func (t *trial) start() {
	t.settings.Name = watermill.NewShortUUID()
	instance := child.Spawn(t.T, t.settings)
	t.instances[t.settings.Name] = instance
	t.Cleanup(func() {
		instance.Kill()
		t.checkLog(instance.Stderr())
	})
	instance.Await("readiness", func(line string) bool { return line == fmt.Sprint("ready with handlers: ", handlerCount) })
}

// killBeforeCommit replaces an instance whose handlers are in their transactions.
func (t *trial) killBeforeCommit() {
	lock := t.lockEffects()
	t.sendRound(killRound, twice)
	name := t.awaitBlockedInstance(slices.Collect(maps.Keys(t.instances))...)
	t.instances[name].Kill()
	delete(t.instances, name)
	require.NoError(t, lock.Rollback())
	t.start()
}

// cutBeforeAck lets handlers commit while their acks cannot reach the broker, and then cuts all connections.
func (t *trial) cutBeforeAck() {
	lock := t.lockEffects()
	t.sendRound(cutRound, twice)
	t.awaitBlockedInstance(slices.Collect(maps.Keys(t.instances))...)
	t.brokerProxy.Stall()
	require.NoError(t, lock.Rollback())
	require.NoError(t, t.lockEffects().Rollback()) // This lock is granted once the blocked transactions have ended.
	t.brokerProxy.CutWhenConnected(t)
	t.brokerProxy.Release()
	t.databaseProxy.CutWhenConnected(t)
}

// These say how often a message is sent.
const once, twice = 1, 2

func (t *trial) sendRound(round, copies int) {
	t.forEachOrder(func(order string) {
		if round != waitingRound {
			send(t, copies, newMessage[carrierBooked](order, round))
		}
		send(t, copies, newMessage[placeOrder](order, round))
		send(t, copies, newMessage[payOrder](order, round))
		send(t, copies, newMessage[shipOrder](order, round))

		send(t, once, noteAdded{Order: order, Version: 1000}) // It has no ID, and its version must make no status stale.
		status, late := newMessage[statusChanged](order, round), newMessage[statusChanged](order, -round)
		status.Version, late.Version = 2*round, 2*round-1
		send(t, copies, status)
		send(t, once, late)
	})
}

// forEachOrder publishes for all orders at once, because RabbitMQ confirms an event only when every group has stored it.
func (t *trial) forEachOrder(publish func(order string)) {
	var producers sync.WaitGroup
	for _, order := range t.orders {
		producers.Go(func() { publish(order) })
	}
	producers.Wait()
	require.False(t, t.Failed(), "not every message was published")
}

func send[T payload](t *trial, copies int, msg T) {
	for range copies {
		assert.NoError(t, t.bus.Publish(t.Context(), msg))
	}
}

// effectsUpTo returns what the rounds up to and including last must leave in the table effects.
func (t *trial) effectsUpTo(last int) (effects []string) {
	announced := []string{"orderPlaced", "orderPaid", "orderShipped"}
	types := map[string][]string{
		"place": {"placeOrder"}, "pay": {"payOrder"}, "ship": {"shipOrder"}, "status": {"statusChanged"},
		"carriers": {"carrierBooked"}, "shipments": {"orderShipped"}, "notices": {"shipmentListed"}, "history": announced,
	}
	for i := range viewCount {
		types[fmt.Sprint("view", i)] = []string{announced[i%3]}
	}
	for handler, kinds := range types {
		for _, kind := range kinds {
			for _, order := range t.orders {
				for round := waitingRound; round <= last; round++ {
					effects = append(effects, "warehouse-"+handler+" "+messageName(kind, order, round))
				}
			}
		}
	}
	return effects
}

// effectOf returns the effect that a dead letter has failed to have.
func (t *trial) effectOf(letter *message.Message) string {
	var f fields
	require.NoError(t, json.Unmarshal(letter.Payload, &f))
	return handlerOf(letter) + " " + messageName(marshaler.NameFromMessage(letter), f.Order, f.Round)
}
