package accounting_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Two or three instances deduplicate, reject stale events and partition. One event in a hundred fails until repaired.
// Meanwhile instances join, leave and are killed, connections are cut, and a database outage outlasts the retries.
func TestChaosWithTheDocumentedSetUp(t *testing.T) {
	t.Parallel()
	seed, events := env.Seed(t, "CHAOS_SEED"), int(env.Number(t, "CHAOS_SETUP_EVENTS", 400))
	setups := []setup{
		{services.AMQP4, byURL, plain, twoTables}, {services.Kafka, watermillKafka, serial, twoTables},
		{services.AMQP4, byURL, joined, twoTables},
	}
	if os.Getenv("CHAOS_SETUP_EVENTS") != "" {
		setups = allChaosSetups()
	}
	eachSetup(t, setups, func(t *trial) {
		c := chaos{trial: t, random: rand.New(rand.NewPCG(seed, 0))}
		c.run(c.plan(events))
		if t.protection.isConcurrent && !t.clients.isUnchanged {
			t.whileEntitiesRunInParallel(func() { c.replace((*child.Process).Kill) })
		}
		t.repairAndAccountForAll()
		if t.protection.isPlain {
			t.checkOrder()
		}
		if t.protection.isConcurrent && !t.clients.isUnchanged {
			for _, line := range t.stopAll() {
				// The faults do requeue messages that often, and without a ManagementURL a delivery limit cannot be ruled out.
				if !strings.Contains(line, "messages were requeued 3 times or more") {
					require.NotRegexp(t, "Check the set-up|Delivery or order is at risk", line)
				}
			}
		}
		if t.store.Name == twoTables.Name {
			tables := column[string](t, `SELECT tablename FROM pg_tables WHERE schemaname = current_schema
				AND tablename NOT IN ('effects', 'faults', 'orders', 'stock', 'balances_v1')`)
			require.ElementsMatch(t, []string{"processed_messages", "entity_versions"}, tables)
		}
	})
}

func allChaosSetups() []setup {
	setups := []setup{
		{services.AMQP, byURL, plain, twoTables},
		{services.AMQP4, unchangedSingle, plain, twoTables}, {services.Kafka, unchangedKafka, plain, twoTables},
		{services.AMQP4, byURL, plugin, allTables}, {services.Kafka, byURL, plugin, allTables},
		{services.AMQP4, byURL, joined, twoTables}, {services.Kafka, byURL, joined, twoTables},
	}
	for _, p := range []protection{plain, serial, watermillStack} {
		amqpConfig := watermillAMQP
		if !p.isConcurrent {
			amqpConfig = watermillAMQP.withPrefetch(1)
		}
		setups = append(setups,
			setup{services.AMQP4, byURL, p, twoTables}, setup{services.AMQP4, amqpConfig, p, twoTables},
			setup{services.Kafka, byURL, p, twoTables}, setup{services.Kafka, watermillKafka, p, twoTables})
	}
	return setups
}

type chaos struct {
	*trial
	random  *rand.Rand
	running []*child.Process
}

// plan returns the events to send. Every fourth order has a bad event, which is the last for half of those orders. The
// orders that have none get one event late. One event in ten is followed by a duplicate of an earlier healthy one.
func (c *chaos) plan(count int) (events []event) {
	const versions = 25
	faults := []fault{failing, permanent, verbose, panicking, permanent}
	var turns []int
	plans := make([][]event, max(1, count/versions))
	for order := range plans {
		plan := make([]event, versions)
		for i := range plan {
			plan[i].version, turns = i+1, append(turns, order)
		}
		switch i, fault := c.random.IntN(versions-1), faults[order/4%len(faults)]; order % 8 {
		case 0:
			plan[versions-1].fault = fault
		case 4:
			plan[i].fault = fault
		default:
			plan[i], plan[i+1] = plan[i+1], plan[i]
		}
		plans[order] = plan
	}
	// Sixteen orders are active at a time, so that last events meet the faults too, and an order's events are close.
	for active := range slices.Chunk(turns, 16*versions) {
		for _, i := range c.random.Perm(len(active)) {
			order := active[i]
			events = append(events, c.traffic.add(order, plans[order][0].version, plans[order][0].fault))
			plans[order] = plans[order][1:]
			if earlier := events[c.random.IntN(len(events))]; c.random.IntN(10) == 0 && !earlier.isBad() {
				events = append(events, earlier)
			}
		}
	}
	return events
}

// run lets each fault strike when the instances have begun with its share of the events, while the rest of that arrives.
func (c *chaos) run(events []event) {
	c.running = []*child.Process{c.start(), c.start()}
	if !c.protection.isPlain || c.protection.isWatermills {
		c.running = append(c.running, c.start())
	}
	faults := slices.Repeat([]func(){
		func() { c.replace((*child.Process).Kill) },
		func() { c.replace((*child.Process).Terminate) },
		c.joinAndLeave,
		func() { c.broker.proxy.CutWhenConnected(c) },
		func() { c.databaseProxy.CutWhenConnected(c) },
		func() { switchOn(c.databaseProxy.LoseAnswers, 300*time.Millisecond) },
		func() { switchOn(c.databaseProxy.Refuse, outage) },
	}, 1+len(events)/10_000)
	c.random.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })

	for i, share := range slices.Collect(slices.Chunk(events, len(events)/len(faults)+1)) {
		newest := testdb.Count(c, c.db, "SELECT COUNT(*) FROM stock") // It has a row for each event that was sent.
		wait := c.startSending(share, 100*time.Millisecond)
		c.await(func() error {
			if reached := testdb.Count(c, c.db, "SELECT COALESCE(MAX(event), 0) FROM effects"); reached <= newest {
				return fmt.Errorf("no event after %d has taken effect", reached)
			}
			return nil
		})
		faults[i]()
		wait()
	}
}

func (c *chaos) replace(stop func(*child.Process)) {
	i := c.random.IntN(len(c.running))
	stop(c.running[i])
	c.running[i] = c.start()
}

// joinAndLeave starts one more instance, and then shuts the oldest down.
func (c *chaos) joinAndLeave() {
	c.running = append(c.running, c.start())
	c.running[0].Terminate()
	c.running = c.running[1:]
}

func switchOn(fault func(bool), duration time.Duration) {
	fault(true)
	time.Sleep(duration)
	fault(false)
}
