package system_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// Three workers share a topic with copies, late events and events that fail at first. Meanwhile
// workers are killed and stand still, connections are cut, and the broker and the database are
// killed.
func TestChaos(t *testing.T) {
	t.Parallel()
	seed, rounds := env.Seed(t, "CHAOS_SEED"), env.Number(t, "CHAOS_ROUNDS", 1)
	for i, clients := range []brokers.Broker{
		{Name: services.Kafka}, {Name: services.AMQP}, {Name: services.AMQP4},
		{Name: services.Kafka, Watermill: true}, {Name: services.AMQP4, Watermill: true},
	} {
		t.Run(clients.String(), func(t *testing.T) {
			t.Parallel()
			broker := services.NewInstance(t, clients.Name)
			clients.Value = broker.Value()
			for round := range int(rounds) {
				protection := []protection{keptOrder, newestWins, sequence}[(i+round)%3]
				server, driver := services.Postgres, testdb.PGX
				modes, via := modesOfRound(t, i, round), path{}
				if modes[0].Chained {
					via.driver = []string{stores.OpenDB, stores.Pool}[(i+round)%2]
				} else if (i+round)%2 == 1 {
					server, driver = services.MySQLDialect(), testdb.MySQL
				}
				t.Run(fmt.Sprint(protection, " on ", server, " ", modes), func(t *testing.T) {
					c := &chaos{broker: broker, server: services.NewInstance(t, server), random: rand.New(rand.NewPCG(seed, uint64(5*round+i)))}
					c.modes, c.started, c.path = modes, i, via
					c.run(t, clients, driver, protection)
				})
			}
		})
	}
}

// chaos is a trial with faults.
type chaos struct {
	*trial
	broker, server           *services.Instance
	brokerProxy, serverProxy *proxy.Proxy
	random                   *rand.Rand
	modes                    []mode // that workers take in turn
	started                  int    // workers
	path                     path
}

func (c *chaos) run(t *testing.T, clients brokers.Broker, driver testdb.Driver, protection protection) {
	database := &testdb.Database{Driver: driver, DSN: c.server.Value()}
	events := int(env.Number(t, "CHAOS_EVENTS", 1000))
	names := make([]string, max(30, events/100))
	for i := range names {
		names[i] = fmt.Sprint("entity-", i)
	}
	c.trial = newTrial(t, database, clients, names...)
	// After a deadlock, thousands of messages run alone. So a run that is about shared transactions can do without them.
	if env.Number(t, "CHAOS_DEADLOCKS", 1) > 0 {
		c.createSharedRows()
	}
	c.brokerProxy = proxy.New(t, c.broker.Addr())
	if c.path.driver != "" {
		c.Driver = c.path.driver
	}
	if c.path.pooled {
		pooler := services.NewInstance(t, services.PgBouncer, c.server)
		database = &testdb.Database{Driver: driver, DSN: stores.ForPooler(c.Driver, pooler.Value())}
	}
	c.DSN = database.Through(t, func(upstream string) string {
		c.serverProxy = proxy.New(t, upstream)
		return c.serverProxy.Address
	}).DSN
	c.Protection, c.Broker.Proxy = protection, c.brokerProxy.Address
	for _, name := range []string{"a", "b", "c"} {
		c.start(name)
	}

	traffic := newTraffic(c.random, protection, names, events/len(names))
	var sent atomic.Int64
	produced := make(chan error, 1)
	ctx, cancel := context.WithCancel(t.Context())
	defer func() { cancel(); <-produced }()
	go func() {
		defer close(produced)
		for burst := range slices.Chunk(traffic, max(20, events/500)) {
			if err := c.send(ctx, burst...); err != nil {
				produced <- err
				return
			}
			sent.Add(int64(len(burst)))
			time.Sleep(200 * time.Millisecond) // or all of it came before the second fault
		}
	}()
	faults := c.planFaults(events)
	for i, fault := range faults {
		c.await("traffic", func() error {
			if n, want := int(sent.Load()), (i+1)*len(traffic)/(len(faults)+1); n < want {
				return fmt.Errorf("%d of %d messages are published", n, want)
			}
			return nil
		})
		c.awaitProgress((i+1)*events/(len(faults)+1) - maxLag)
		fault()
	}
	c.must(<-produced)
	c.awaitProgress(events / len(names) * len(names))
	c.finish()
	if c.SharedRows {
		c.checkSharedRows()
	}
	c.logSharing()
	if len(c.modes) == 1 {
		c.checkUsage(c.modes[0])
	}
}

// logSharing says how many effects have shared their transaction. Only PostgreSQL keeps that with the row.
func (c *chaos) logSharing() {
	if c.server.Name() != services.Postgres {
		return
	}
	shared := c.count("SELECT COALESCE(SUM(n), 0) FROM (SELECT COUNT(*) n FROM history GROUP BY xmin::text) t WHERE n > 1")
	c.Logf("%d of %d effects shared a transaction", shared, c.rows("history"))
}

const (
	// maxLag is how many events the workers may be behind when a fault strikes. It spreads the faults of a long run
	// over all of its work, and still lets those of a short run overlap.
	maxLag = 1000

	eventsPerFaultCycle = 25_000
)

// planFaults returns each kind of fault at least once, in random order.
func (c *chaos) planFaults(events int) []func() {
	faults := slices.Repeat([]func(){
		c.killWorker, c.replaceWorker, c.freezeWorker, c.brokerProxy.Cut, c.serverProxy.Cut, c.loseAnswers,
		c.killBroker, c.killDatabase,
	}, max(1, events/eventsPerFaultCycle))
	c.random.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
	return faults
}

// awaitProgress is patient for as long as the number of finished events grows, so speed does not matter.
func (c *chaos) awaitProgress(events int) {
	for done := 0; done < events; {
		before := done
		c.await("progress", func() error {
			err := c.db.QueryRowContext(c.Context(), "SELECT SUM(number) FROM entities").Scan(&done)
			if err == nil && done <= before {
				err = fmt.Errorf("%d of %d events are done", done, events)
			}
			return err
		})
	}
}

// start starts a worker in the next mode.
func (c *chaos) start(name string) {
	c.Mode = c.modes[c.started%len(c.modes)]
	c.started++
	c.trial.start(name)
}

// newTraffic returns the events of each entity, 1 to last. Some come again, some late, some
// older ones under another key, as far as the protection is there for it.
func newTraffic(random *rand.Rand, protection protection, entities []string, last int) (traffic []*message.Message) {
	late := map[int][]*message.Message{}
	for number := 1; number <= last; number++ {
		for _, i := range random.Perm(len(entities)) {
			msg := newEvent(entities[i], number)
			if number == last { // nothing may come after it in its shard
				traffic = append(traffic, msg)
				continue
			}
			if random.IntN(30) == 0 && protection != unprotected {
				msg.Metadata.Set("fails", "at first")
			}
			if random.IntN(30) == 0 && protection != keptOrder {
				due := min(number+1+random.IntN(3), last-1)
				late[due] = append(late[due], msg)
				continue
			}
			traffic = append(traffic, msg)
			if random.IntN(10) == 0 {
				traffic = append(traffic, newEvent(entities[i], max(1, number-random.IntN(3))))
			}
			if random.IntN(20) == 0 && protection != keptOrder {
				again := newEvent(entities[i], max(1, number-random.IntN(3)))
				again.Metadata.Set("event_id", again.Metadata.Get("event_id")+"-again")
				traffic = append(traffic, again)
			}
		}
		traffic = append(traffic, late[number]...)
	}
	return traffic
}

func (c *chaos) killWorker() {
	name := c.busiest()
	c.kill(name)
	c.start(name)
}

// replaceWorker is what a deploy does.
func (c *chaos) replaceWorker() {
	name := c.busiest()
	began := time.Now()
	c.end(name, (*child.Process).Terminate)
	c.Logf("a worker ended in %v", time.Since(began).Round(time.Millisecond))
	c.start(name)
}

// freezeWorker lets a worker stand still for longer than others need to take it for dead.
func (c *chaos) freezeWorker() {
	victim := c.workers[c.busiest()]
	victim.Stop()
	time.Sleep(8 * time.Second)
	victim.Continue()
}

// busiest is the worker that has got the last message.
func (c *chaos) busiest() (name string) {
	c.await("first message", func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		if name = c.busy; name == "" {
			return errors.New("no worker has one")
		}
		return nil
	})
	return name
}

func (c *chaos) loseAnswers() {
	c.serverProxy.LoseAnswers(true)
	time.Sleep(200 * time.Millisecond)
	c.serverProxy.LoseAnswers(false)
}

func (c *chaos) killBroker()   { c.must(errors.Join(c.broker.Kill(), c.broker.Start(c.Context()))) }
func (c *chaos) killDatabase() { c.must(errors.Join(c.server.Kill(), c.server.Start(c.Context()))) }

// The same traffic without the plugin breaks the promises, and the trial says so.
func TestATrialFindsBrokenPromises(t *testing.T) {
	t.Parallel()
	tr := newTrial(t, testdb.Create(t, testdb.PGX), brokers.Broker{Name: services.AMQP, Value: services.Value(t, services.AMQP)}, "a", "b", "c")
	tr.Protection = unprotected
	tr.publish(newTraffic(rand.New(rand.NewPCG(1, 1)), unprotected, []string{"a", "b", "c"}, 50)...)
	tr.start("worker")
	tr.await("last event of each entity", func() error {
		if n := tr.count("SELECT COUNT(*) FROM history WHERE number = 50"); n < 3 {
			return errors.New(strconv.Itoa(n))
		}
		return nil
	})
	if broken, _ := tr.compare(); len(broken) != 3 {
		t.Errorf("broken promises: %v, want one for each entity", broken)
	}
}
