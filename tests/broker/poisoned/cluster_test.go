package poisoned_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// The README's service runs on three nodes, while events succeed, fail, wait and are poisoned. One node is killed, and
// then each is restarted. A part of the dead letters is requeued through each fault. In the end, every event has exactly
// one effect. That proves their order too, because an event that was overtaken would be dropped as stale.
func TestClusterUnderTheReadmesSetUp(t *testing.T) {
	if os.Getenv("TEST_CLUSTER") == "" {
		t.Skip("make test-cluster runs it")
	}
	for _, s := range []setUp{kafka, shardsOn4} { // one after the other, because each is many processes
		t.Run(string(s.server), func(t *testing.T) {
			c := newCluster(t, s)
			c.startInstance()
			c.startInstance()
			for range 10 {
				c.sendMix()
			}
			c.account("the start")
			c.survive("a kill", c.nodeOfTheRepair(), (*services.Instance).Kill)
			for i, node := range c.nodes {
				c.survive(fmt.Sprint("the restart of node ", i+1), node, c.shutDown)
			}
			if c.isKafka() {
				c.replaceInstancesWhileSilent(c.nodes[0])
			}
			c.fixBug()
			c.runPoisonedCommand("requeue", "--all", "--yes")
			c.account("the last requeue")
		})
	}
}

// clusterPatience covers an election, and the minute for which RabbitMQ can keep a crashed node's consumers.
const clusterPatience = 3 * time.Minute

// These payloads tell the handler how to behave. With a number, it fails permanently until that many bugs are fixed.
const (
	succeeds   = "succeeds"
	failsOnce  = "fails once"
	needsAnAPI = "needs an API"
)

// cluster is three nodes, with the README's service and a producer.
type cluster struct {
	*rig
	nodes []*services.Instance
	dsn   string
	db    *sql.DB
	log   *logs.Recorder
	stops []func() // of the running instances

	isAPIDown atomic.Bool
	fixedBugs atomic.Int64
	failed    sync.Map // the ids of the events that have failed once

	mu       sync.Mutex        // guards what follows
	versions map[string]int    // by order
	sent     map[string]string // payloads by event id
}

func newCluster(t *testing.T, s setUp) *cluster {
	c := &cluster{
		rig:   &rig{TB: t, setUp: s, topic: "orders", group: "stock", poisonTopic: "orders.stock.poison"},
		nodes: services.NewCluster(t, s.server, 3), dsn: testdb.Create(t, testdb.PGX).DSN, log: logs.NewRecorder(),
		versions: map[string]int{}, sent: map[string]string{},
	}
	var hosts []string
	for _, node := range c.nodes {
		hosts = append(hosts, node.Addr())
	}
	c.url = "amqp://guest:guest@" + strings.Join(hosts, ",")
	if c.isKafka() {
		c.url = "kafka://" + strings.Join(hosts, ",")
	}
	t.Cleanup(func() {
		if entries := c.log.Errors(); t.Failed() {
			for _, entry := range entries[max(0, len(entries)-30):] {
				t.Log(entry.Msg, entry.Err, entry.Fields)
			}
		}
	})
	c.db = c.openDB()
	testdb.Exec(t, c.db, "CREATE TABLE effects (id text)")
	c.publisher, _ = c.openBroker(noGroup)
	return c
}

func (c *cluster) openDB() *sql.DB {
	db := pgxstore.OpenDB(*testdb.Must(pgx.ParseConfig(c.dsn))(c))
	c.Cleanup(func() { _ = db.Close() })
	db.SetMaxOpenConns(20)
	db.SetMaxIdleConns(20)
	return db
}

// noGroup is the group of a client that only publishes.
const noGroup = ""

func (c *cluster) openBroker(group string) (*broker.Publisher, *broker.Subscriber) {
	config := c.config()
	config.Group, config.Topics = group, map[string][]string{c.topic: {c.group}}
	publisher, subscriber, err := broker.Open(c.url, config, c.log)
	require.NoError(c, err)
	c.Cleanup(func() { _, _ = publisher.Close(), subscriber.Close() })
	return publisher, subscriber
}

// config has the default number of shards, so that every node leads some.
func (c *cluster) config() broker.Config { return broker.Config{Group: c.group, Key: byOrder} }

func (c *cluster) poisonQueue() *broker.PoisonQueue {
	return testdb.Must(broker.NewPoisonQueue(c.url, c.config(), c.poisonTopic, broker.PoisonOptions{}))(c)
}

func (c *cluster) startInstance() {
	publisher, subscriber := c.openBroker(c.group)
	store, logger := testdb.Must(deduplicator.Open(c.Context(), c.openDB()))(c), middleware.Logger(c.log)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, publisher, subscriber, c.poisonTopic, logger))(c),
		testdb.Must(middleware.NewPartitioning(byOrder, middleware.Concurrency(16), logger))(c),
		testdb.Must(middleware.NewDeduplication(store, deduplicator.FromMetadata("event_id"), logger))(c),
	)
	router.AddConsumerHandler("stock-status", c.topic, subscriber, c.handle).AddMiddleware(
		testdb.Must(middleware.NewStaleRejection(store, byOrder, ordering.VersionFromMetadata("version"), logger))(c))
	c.stops = append(c.stops, routers.Run(c, router))
}

func (c *cluster) handle(msg *message.Message) error {
	switch payload := string(msg.Payload); {
	case c.isBroken(payload):
		return middleware.Permanent(errors.New("a bug"))
	case payload == needsAnAPI && c.isAPIDown.Load():
		return deduplicator.ErrUnavailable
	case payload == failsOnce:
		if _, hasFailed := c.failed.LoadOrStore(msg.UUID, true); !hasFailed {
			return errors.New("a passing failure")
		}
	}
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES ($1)", msg.UUID)
	return err
}

func (c *cluster) isBroken(payload string) bool {
	bug, err := strconv.ParseInt(payload, 10, 64)
	return err == nil && bug > c.fixedBugs.Load()
}

// send publishes the next event of several orders, again and again until the broker has confirmed them.
func (c *cluster) send(prefix string, orders int, payload string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var events []*message.Message
	for i := range orders {
		order := fmt.Sprint(prefix, "-", i)
		c.versions[order]++
		msg := event(fmt.Sprint(order, "/", c.versions[order]), order)
		msg.Payload, msg.Metadata["version"] = []byte(payload), strconv.Itoa(c.versions[order])
		events, c.sent[msg.UUID] = append(events, msg), payload
	}
	events = append(events, events[0].Copy()) // a duplicate
	assert.EventuallyWithT(c, func(t *assert.CollectT) {
		assert.NoError(t, c.publisher.Publish(c.topic, events...))
	}, clusterPatience, 100*time.Millisecond)
}

// sendMix gives each bug orders of its own, so that no later event makes a dead letter stale.
func (c *cluster) sendMix() {
	bug := strconv.FormatInt(c.fixedBugs.Load()+1, 10)
	c.send("healthy", 16, succeeds)
	c.send("healthy", 2, failsOnce)
	c.send("bug"+bug, 8, bug)
}

const healthyEvents, brokenEvents = false, true

// sentIDs returns the sorted ids of the events that are broken, or of the others.
func (c *cluster) sentIDs(broken bool) (ids []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, payload := range c.sent {
		if c.isBroken(payload) == broken {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// awaitEffects waits until each of the events has exactly one effect.
func (c *cluster) awaitEffects(when string, ids []string) {
	c.Helper()
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		var wrong string
		require.NoError(t, c.db.QueryRow(`SELECT coalesce(string_agg(id || ': ' || n, ', '), '') FROM (
			SELECT due.id, count(effects.id) AS n FROM unnest(string_to_array($1, ' ')) AS due (id)
			LEFT JOIN effects ON effects.id = due.id GROUP BY due.id) AS counts WHERE n <> 1`,
			strings.Join(ids, " ")).Scan(&wrong))
		require.Empty(t, wrong, "these events have another number of effects")
	}, clusterPatience, 500*time.Millisecond, when)
}

// account waits until the poison queue has exactly the broken events, some perhaps twice, and all others have one effect.
func (c *cluster) account(when string) {
	c.Helper()
	healthy, broken, queue := c.sentIDs(healthyEvents), c.sentIDs(brokenEvents), c.poisonQueue()
	c.awaitEffects(when, healthy)
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		letters, err := collect(c.Context(), queue)
		require.NoError(t, err)
		var ids []string
		for _, letter := range letters {
			ids = append(ids, letter.Message.UUID)
		}
		slices.Sort(ids)
		require.Equal(t, broken, slices.Compact(ids))
	}, clusterPatience, time.Second, when)
	c.Logf("after %s, %d events have one effect, and %d are dead letters", when, len(healthy), len(broken))
}

// fixBug lets the events succeed that are dead letters now. It first waits until the broker has their acks: a fault
// would otherwise deliver an order's last events again, which would succeed and make its earlier dead letters stale.
func (c *cluster) fixBug() {
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		if c.isKafka() {
			c.requireNoLag(t)
			return
		}
		queues, err := c.nodes[0].Tool(c.Context(), "rabbitmqctl", "list_queues", "--silent", "type", "messages_unacknowledged")
		require.NoError(t, err)
		require.NotRegexp(t, `quorum\s+[1-9]`, queues)
	}, clusterPatience, time.Second)
	c.fixedBugs.Add(1)
}

func (c *cluster) requireNoLag(t *assert.CollectT) {
	client, err := sarama.NewClient(c.brokers(), nil)
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	admin, err := sarama.NewClusterAdminFromClient(client)
	require.NoError(t, err)
	partitions, err := client.Partitions(c.topic)
	require.NoError(t, err)
	offsets, err := admin.ListConsumerGroupOffsets(c.group, map[string][]int32{c.topic: partitions})
	require.NoError(t, err)
	for _, partition := range partitions {
		end, err := client.GetOffset(c.topic, partition, sarama.OffsetNewest)
		require.NoError(t, err)
		committed := offsets.GetBlock(c.topic, partition)
		require.NotNil(t, committed)
		require.Equal(t, end, max(committed.Offset, 0))
	}
}

// requeueFixed calls onFirst when the first dead letter has been requeued.
func (c *cluster) requeueFixed(onFirst func()) error {
	onFirst = sync.OnceFunc(onFirst)
	isFixed := func(letter broker.DeadLetter) bool { return !c.isBroken(string(letter.Message.Payload)) }
	options := broker.RepairOptions{Report: func(broker.DeadLetter, error) { onFirst() }}
	_, err := c.poisonQueue().Requeue(c.Context(), isFixed, options)
	return err
}

// survive takes a node away in the middle of a requeue, while events arrive and others wait. The service must go on
// without the node. The requeue may fail, but if it succeeds it must be complete.
func (c *cluster) survive(name string, node *services.Instance, fault func(*services.Instance) error) {
	c.fixBug()
	c.isAPIDown.Store(true)
	c.send("healthy", 6, needsAnAPI)
	stopTraffic := async.Background(c.Context(), func(ctx context.Context) {
		for more := true; more; more = async.Pause(ctx, time.Second) {
			c.sendMix()
		}
	})
	defer stopTraffic()

	faultErr := errors.New("nothing was requeued")
	requeueErr := c.requeueFixed(func() { faultErr = fault(node) })
	c.Logf("the error of the requeue through %s: %v", name, requeueErr)
	require.NoError(c, faultErr)
	c.isAPIDown.Store(false)
	c.sendMix()
	c.awaitEffects(name, slices.DeleteFunc(c.sentIDs(healthyEvents), needsRequeue))

	require.NoError(c, node.Start(c.Context())) // A RabbitMQ node that was killed keeps the requeue's lock until now.
	c.awaitReplicas(node)
	stopTraffic()
	if requeueErr != nil {
		require.EventuallyWithT(c, func(t *assert.CollectT) {
			assert.NoError(t, c.requeueFixed(func() {}))
		}, clusterPatience, time.Second)
	}
	c.account(name)
}

// replaceInstancesWhileSilent freezes a Kafka broker. A new instance, a new producer and the command must each work at
// their first try.
func (c *cluster) replaceInstancesWhileSilent(node *services.Instance) {
	c.fixBug()
	for _, stop := range c.stops {
		stop()
	}
	require.NoError(c, node.Pause())
	defer func() { _ = node.Resume() }() // also after a failure
	start := time.Now()
	c.startInstance()
	c.Logf("an instance has started in %.1f s", time.Since(start).Seconds())
	c.publisher, _ = c.openBroker(noGroup)
	c.send("healthy", 16, succeeds)
	c.awaitEffects("a silent broker", slices.DeleteFunc(c.sentIDs(healthyEvents), needsRequeue))
	c.Logf("its first events have taken effect after %.1f s", time.Since(start).Seconds())
	c.runPoisonedCommand("requeue", "--all", "--yes")
	c.sendMix()
	c.account("a start with a silent broker")
	require.NoError(c, node.Resume())
	c.awaitReplicas(node)
}

func needsRequeue(id string) bool { return strings.HasPrefix(id, "bug") }

// nodeOfTheRepair returns the Kafka broker that stores a repair's progress, or the RabbitMQ node that it connects to.
func (c *cluster) nodeOfTheRepair() *services.Instance {
	if !c.isKafka() {
		return c.nodes[0]
	}
	client := testdb.Must(sarama.NewClient(c.brokers(), nil))(c)
	defer func() { _ = client.Close() }()
	return c.nodes[slices.Index(c.brokers(), testdb.Must(client.Coordinator(c.group+".poisoned"))(c).Addr())]
}

func (c *cluster) shutDown(node *services.Instance) error {
	if !c.isKafka() {
		if _, err := node.Tool(c.Context(), "rabbitmq-upgrade", "drain"); err != nil {
			return err
		}
	}
	return node.Stop(c.Context())
}

// awaitReplicas waits until a node that is back has caught up. Otherwise the next fault would be that of two nodes.
func (c *cluster) awaitReplicas(node *services.Instance) {
	if !c.isKafka() {
		testdb.Must(node.Tool(c.Context(), "rabbitmq-upgrade", "await_online_quorum_plus_one"))(c)
		return
	}
	require.EventuallyWithT(c, func(t *assert.CollectT) {
		admin, err := sarama.NewClusterAdmin(c.brokers(), nil)
		require.NoError(t, err)
		defer func() { _ = admin.Close() }()
		topics, err := admin.DescribeTopics([]string{c.topic, c.poisonTopic, "__consumer_offsets"})
		require.NoError(t, err)
		for _, topic := range topics {
			require.NotEmpty(t, topic.Partitions, topic.Name)
			for _, partition := range topic.Partitions {
				require.Len(t, partition.Isr, len(c.nodes), topic.Name)
			}
		}
	}, clusterPatience, time.Second)
}
