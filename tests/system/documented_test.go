package system_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	byurl "github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// setup is how a newcomer's program protects its handler. Both forms deduplicate and reject stale events.
type setup string

const (
	plainSetup  setup = "plain"
	pluginSetup setup = "plugin"
)

// outage is longer than the 9 s for which the documented Retry keeps trying.
const outage = 12 * time.Second

// Three workers run the program of the manual, which opens its broker by URL. One event in a hundred is bad. Meanwhile
// workers are killed and replaced, connections are cut, and the database is away for longer than the Retry lasts.
func TestChaosWithTheDocumentedSetUp(t *testing.T) {
	t.Parallel()
	seed, events := env.Seed(t, "CHAOS_SEED"), int(env.Number(t, "CHAOS_SETUP_EVENTS", 400))
	all := []brokers.Broker{{Name: services.Kafka, Watermill: true}, {Name: services.AMQP4, Watermill: true}}
	setups := []setup{plainSetup}
	if os.Getenv("CHAOS_SETUP_EVENTS") != "" { // Otherwise TestChaos stands in for these.
		setups = append(setups, pluginSetup)
		all = append(all, brokers.Broker{Name: services.Kafka}, brokers.Broker{Name: services.AMQP4})
	}
	for i, clients := range all {
		for _, setup := range setups {
			t.Run(fmt.Sprint(clients, ",", setup), func(t *testing.T) {
				t.Parallel()
				clients := clients
				clients.Value = services.Value(t, clients.Name)
				newSetupChaos(t, clients, setup, events, rand.New(rand.NewPCG(seed, uint64(i)))).run()
			})
		}
	}
}

// runDocumented is the program. The trial listens to the topic of the outputs, so that serves as the poison queue.
func (w *worker) runDocumented(ctx context.Context) error {
	store, closePool, err := w.openStore(ctx)
	if err != nil {
		return err
	}
	defer closePool()
	publisher, subscriber, err := byurl.Open(w.brokerURL(), w.brokerConfig(), stderr{})
	if err != nil {
		return err
	}
	defer publisher.Close()  //nolint:errcheck // The run is over.
	defer subscriber.Close() //nolint:errcheck // The router has closed it.

	router := message.NewDefaultRouter(stderr{})
	router.AddMiddleware(w.around)
	if w.Setup == pluginSetup {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), newestWins.options()...))
	} else if err := addPlainMiddlewares(router, store, publisher, w.outputs()); err != nil {
		return err
	}
	router.AddConsumerHandler("effects", w.Topic, subscriber, w.handleOrFail)
	return router.Run(ctx)
}

// addPlainMiddlewares is the set-up of docs/guides/middlewares.md.
func addPlainMiddlewares(router *message.Router, store *deduplicator.Store, pub message.Publisher, poison string) error {
	entity, version := ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number")
	poisonQueue, err1 := watermillmw.PoisonQueueWithFilter(pub, poison, middleware.IsPoison)
	deduplication, err2 := middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"))
	staleRejection, err3 := middleware.NewStaleRejection(store, entity, version)
	partitioning, err4 := middleware.NewPartitioning(entity)
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return err
	}
	retry := watermillmw.Retry{
		MaxRetries: 5, InitialInterval: 100 * time.Millisecond, MaxInterval: 5 * time.Second, Multiplier: 3,
		ResetContextOnRetry: true,
		ShouldRetry:         func(p watermillmw.RetryParams) bool { return !middleware.IsPermanent(p.Err) },
	}
	router.AddMiddleware(poisonQueue, retry.Middleware, watermillmw.Timeout(30*time.Second))
	router.AddMiddleware(deduplication, staleRejection, partitioning)
	return nil
}

func (w *worker) brokerURL() string {
	if w.Broker.Name == services.Kafka {
		return "kafka://" + w.Broker.Value
	}
	address, _ := url.Parse(w.Broker.Value) // The trial has connected to it.
	address.Host = w.Broker.Proxy
	return address.String()
}

// brokerConfig is the same for both brokers. Its hooks lead Kafka's clients through the proxy, whatever address the
// broker advertises, and shorten the wait for a killed worker's partitions.
func (w *worker) brokerConfig() byurl.Config {
	const session = 6 * time.Second
	through := brokers.FixedDialer(w.Broker.Proxy)
	config := byurl.Config{
		WatermillClients: w.Broker.Watermill, Group: w.Topic, Shards: brokers.Shards, Key: ordering.FromMetadata("entity"),
	}
	if w.Broker.Watermill {
		config.WatermillKafka = func(c *sarama.Config) {
			c.Net.Proxy.Enable, c.Net.Proxy.Dialer = true, through
			c.Consumer.Group.Session.Timeout, c.Consumer.Group.Heartbeat.Interval = session, time.Second
		}
		return config
	}
	config.Kafka = func(c *kafkashard.Config) {
		dial := func(_ context.Context, network, address string) (net.Conn, error) {
			return through.Dial(network, address)
		}
		c.Options = append(c.Options, kgo.Dialer(dial), kgo.SessionTimeout(session))
	}
	return config
}

// The ways in which an event is bad, which its metadata field "fails" names.
const (
	failsAlways      = "always"
	failsPermanently = "permanently"
	failsWithPanic   = "with a panic"
	failsWithoutKey  = "without a key"
)

// handleOrFail fails after its writes, which must then be rolled back.
func (w *worker) handleOrFail(msg *message.Message) error {
	if _, err := w.write(msg.Context(), middleware.Tx(msg.Context()), msg); err != nil {
		return err
	}
	switch msg.Metadata.Get("fails") {
	case failsAlways:
		return errPlanned
	case failsPermanently:
		return middleware.Permanent(errPlanned)
	case failsWithPanic:
		panic(errPlanned)
	}
	return nil
}

// setupChaos is a run on shared servers, so it breaks connections to them instead of killing them.
type setupChaos struct {
	*chaos
	traffic []*message.Message
	good    map[string][]int // the numbers of each entity's events that must have an effect
	bad     []string         // UUIDs
}

func newSetupChaos(t *testing.T, clients brokers.Broker, setup setup, events int, random *rand.Rand) *setupChaos {
	entities := make([]string, max(20, events/100))
	for i := range entities {
		entities[i] = fmt.Sprint("entity-", i)
	}
	database := testdb.Create(t, testdb.PGX)
	c := &setupChaos{chaos: &chaos{random: random, modes: []mode{single}}, good: map[string][]int{}}
	c.trial = newTrial(t, database, clients, entities...)
	c.DSN = database.Through(t, func(upstream string) string {
		c.serverProxy = proxy.New(t, upstream)
		return c.serverProxy.Address
	}).DSN
	upstream := clients.Value
	if clients.Name != services.Kafka {
		upstream = check(url.Parse(upstream))(t).Host
	}
	c.brokerProxy = proxy.New(t, upstream)
	c.Setup, c.Broker.Proxy = setup, c.brokerProxy.Address
	c.planTraffic(entities, max(2, events/len(entities)))
	return c
}

// planTraffic makes every hundredth event bad, except for an entity's last, and repeats one good event in ten.
func (c *setupChaos) planTraffic(entities []string, last int) {
	failures := []string{failsAlways, failsWithoutKey, failsPermanently, failsWithPanic}
	events := 0
	for number := 1; number <= last; number++ {
		for _, i := range c.random.Perm(len(entities)) {
			entity, msg := entities[i], newEvent(entities[i], number)
			msg.UUID = msg.Metadata.Get("event_id")
			c.traffic = append(c.traffic, msg)
			if events++; events%100 == 50 && number < last {
				failure := failures[len(c.bad)%len(failures)]
				msg.Metadata.Set("fails", failure)
				if failure == failsWithoutKey {
					delete(msg.Metadata, "event_id")
				}
				c.bad = append(c.bad, msg.UUID)
				continue
			}
			c.good[entity] = append(c.good[entity], number)
			if c.random.IntN(10) == 0 {
				c.traffic = append(c.traffic, newEvent(entity, c.good[entity][c.random.IntN(len(c.good[entity]))]))
			}
		}
	}
}

func (c *setupChaos) run() {
	for _, name := range []string{"a", "b", "c"} {
		c.start(name)
	}
	faults := slices.Repeat([]func(){
		c.killWorker, c.replaceWorker, c.brokerProxy.Cut, c.serverProxy.Cut, c.loseAnswers, c.refuseDatabase,
	}, 1+len(c.traffic)/5000)
	c.random.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })

	// Each fault strikes as soon as the workers have begun with its share of the traffic, while the rest of that arrives.
	shares := slices.Collect(slices.Chunk(c.traffic, len(c.traffic)/len(faults)+1))
	for i, share := range shares {
		before, sent := c.progress(), make(chan error, 1)
		go func() { sent <- c.sendPaced(share) }()
		c.awaitProgress(before + 1)
		faults[i]()
		c.must(<-sent)
		c.awaitProgress((i+1)*c.total()/len(shares) - maxLag)
	}
	c.awaitProgress(c.total())
	for name := range c.workers {
		c.kill(name)
	}
	c.checkEffects()
	c.checkBadEvents()
}

func (c *setupChaos) progress() int { return c.count("SELECT SUM(number) FROM entities") }

// total is the progress when each entity has had its last event.
func (c *setupChaos) total() (sum int) {
	for _, numbers := range c.good {
		sum += numbers[len(numbers)-1]
	}
	return sum
}

func (c *setupChaos) sendPaced(messages []*message.Message) error {
	for burst := range slices.Chunk(messages, len(messages)/20+1) {
		if err := c.send(c.Context(), burst...); err != nil {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
	return nil
}

func (c *setupChaos) refuseDatabase() {
	c.serverProxy.Refuse(true)
	time.Sleep(outage)
	c.serverProxy.Refuse(false)
}

// checkEffects also finds an event that was overtaken, because stale rejection would have dropped it.
func (c *setupChaos) checkEffects() {
	effects := map[string][]int{}
	rows := check(c.db.QueryContext(c.Context(), "SELECT entity, number FROM history ORDER BY entity, place"))(c)
	defer rows.Close()
	for rows.Next() {
		var entity string
		var number int
		c.must(rows.Scan(&entity, &number))
		effects[entity] = append(effects[entity], number)
	}
	c.must(rows.Err())
	for entity, numbers := range c.good {
		require.Equal(c, numbers, effects[entity], "effects of %s", entity)
	}
}

// checkBadEvents leaves the plugin's held messages to [trial.end], which has looked for a good one among them.
func (c *setupChaos) checkBadEvents() {
	poisoned := c.poisoned()
	c.Logf("%d effects; %d bad events, %d poisoned, %d held",
		c.rows("history"), len(c.bad), len(poisoned), c.rows("held_messages"))
	if c.Setup == plainSetup {
		require.ElementsMatch(c, c.bad, poisoned)
	} else {
		require.Empty(c, poisoned)
		require.Positive(c, c.rows("held_messages"))
	}
}

// poisoned returns the distinct UUIDs in the poison queue. A marker for each entity shows that it is read to its end.
func (c *setupChaos) poisoned() (uuids []string) {
	const marker = "marker"
	for entity := range c.good {
		msg := newEvent(entity, 0)
		msg.UUID = marker
		c.must(c.publisher.Publish(c.outputs(), msg))
	}
	c.await("end of the poison queue", func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		all := slices.Concat(slices.Collect(maps.Values(c.left))...)
		uuids = slices.DeleteFunc(slices.Clone(all), func(uuid string) bool { return uuid == marker })
		if markers := len(all) - len(uuids); markers < len(c.good) {
			return fmt.Errorf("%d of %d markers have arrived", markers, len(c.good))
		}
		return nil
	})
	return uuids
}
