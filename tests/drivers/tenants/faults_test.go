//go:build unix

package tenants_test

import (
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const tenantCount = 20

func tenantName(n int) string { return fmt.Sprint("tenant-", n%tenantCount) }

// Three processes read from RabbitMQ and Kafka, through duplicates, cancelled attempts, kills and outages of the
// database. Each set-up gets events for TENANTS_SECONDS, five minutes by default. TENANTS_SEED repeats the events.
func TestRowsStayWithTheirTenantsThroughFaults(t *testing.T) {
	if !need.Long() {
		t.Skip("set TEST_LONG=1")
	}
	for _, setUp := range []string{"sample", "PgBouncer", "PrepareConn"} {
		t.Run(setUp, func(t *testing.T) {
			t.Parallel()
			d := deploy(t, setUp)
			stop := d.startProducer()
			defer stop()
			d.injectFaults(time.Duration(env.Number(t, "TENANTS_SECONDS", 300)) * time.Second)
			stop()
			d.audit()
		})
	}
}

// deployment is the service's processes and their servers.
type deployment struct {
	*testing.T
	admin     *sql.DB
	network   *proxy.Proxy // All of the service's connections to PostgreSQL pass through it.
	settings  *instance
	processes [3]*child.Process

	mu     sync.Mutex
	counts map[string]int
}

func deploy(t *testing.T, setUp string) *deployment {
	database, admin := createReservations(t)
	d := &deployment{T: t, admin: admin, counts: map[string]int{}}
	testdb.Exec(t, admin, "CREATE INDEX ON reservations (order_id)")
	for n := range tenantCount {
		testdb.Exec(t, admin, "INSERT INTO reservations VALUES ($1, 'first', $1)", tenantName(n))
	}
	database = database.Through(t, func(upstream string) string {
		d.network = proxy.New(t, upstream)
		return d.network.Address
	})
	if setUp == "PgBouncer" {
		database = behindPgBouncer(t, database)
	}

	topic := database.Name
	d.settings = &instance{DSN: database.DSN, Topic: topic, UsesHook: setUp == "PrepareConn"}
	for _, name := range []services.Name{services.AMQP4, services.Kafka} {
		broker := brokers.Broker{Name: name, Value: services.Value(t, name)}
		t.Cleanup(func() { broker.Drop(t, topic, topic) })
		d.settings.Brokers = append(d.settings.Brokers, broker)
	}
	for i := range d.processes {
		d.start(i)
	}
	return d
}

func (d *deployment) start(i int) {
	process := child.Spawn(d.T, d.settings, d.count)
	d.processes[i] = process
	d.Cleanup(func() {
		process.Kill()
		log := process.Stderr()
		assert.NotRegexp(d, "panic: |DATA RACE", log)
		if d.Failed() {
			d.Logf("the log of instance %d ends with:\n%s", i, log[max(0, len(log)-1000):])
		}
	})
	process.Await("the start", func(line string) bool { return line == started })
}

func (d *deployment) count(what string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.counts[what]++
}

// startProducer sends up to 20 events a second to the brokers in turn. It sends a fifth of them twice.
func (d *deployment) startProducer() (stop func()) {
	var publishers []message.Publisher
	for _, broker := range d.settings.Brokers {
		publisher := testdb.Must(broker.Publisher())(d)
		d.Cleanup(func() { _ = publisher.Close() })
		publishers = append(publishers, publisher)
	}
	random, tick := rand.New(rand.NewPCG(env.Seed(d.T, "TENANTS_SEED"), 0)), time.Tick(time.Second/20)
	return repeat(1, func(turn int) {
		<-tick
		tenant, id := tenantName(random.Int()), strconv.Itoa(turn)
		copies := []*message.Message{newEvent(tenant, strconv.Itoa(random.IntN(50)), id)}
		if random.IntN(25) == 0 {
			copies[0].Metadata.Set("fault", "cancel")
		}
		if random.IntN(5) == 0 {
			copies = append(copies, copies[0].Copy())
			d.count("duplicates")
		}
		_, err := d.admin.Exec("INSERT INTO sent_events VALUES ($1, $2)", id, tenant)
		assert.NoError(d, err)
		assert.EventuallyWithT(d, func(t *assert.CollectT) {
			assert.NoError(t, publishers[turn%len(publishers)].Publish(d.settings.Topic, copies...))
		}, time.Minute, 10*time.Millisecond)
		d.count("events")
	})
}

// injectFaults causes a kill, an outage and two more kills, and repeats them if there is time.
func (d *deployment) injectFaults(duration time.Duration) {
	pause, end := min(20*time.Second, duration/5), time.Now().Add(duration)
	for fault := 0; fault < 4 || time.Until(end) > pause; fault++ {
		time.Sleep(pause)
		if fault%4 == 1 {
			d.network.Refuse(true)
			time.Sleep(pause / 2)
			d.network.Refuse(false)
			d.count("outages")
			continue
		}
		i := fault % len(d.processes)
		d.processes[i].Kill()
		d.start(i)
		d.count("kills")
	}
	time.Sleep(time.Until(end))
}

func (d *deployment) audit() {
	const lost = "SELECT count(*) FROM (SELECT event_id FROM sent_events EXCEPT SELECT event_id FROM reservations) lost"
	// A busy machine can have a long backlog, so only two minutes without progress end the wait.
	backlog, progressed := testdb.Count(d, d.admin, lost), time.Now()
	d.Logf("%d events are left when the producer stops", backlog)
	for backlog > 0 && time.Since(progressed) < 2*time.Minute {
		time.Sleep(time.Second)
		if left := testdb.Count(d, d.admin, lost); left < backlog {
			backlog, progressed = left, time.Now()
		}
	}
	for _, process := range d.processes {
		process.Kill()
	}
	d.Log(d.counts)
	testdb.Want(d, d.admin, 0, lost)
	testdb.Want(d, d.admin, 0, "SELECT count(*) - count(DISTINCT event_id) AS doubled FROM reservations")
	assert.Zero(d, rowsFound(d.T, d.admin, "FROM sent_events"), "events without a row of their own tenant")
	for _, fault := range []string{misread, poisoned} {
		assert.Zero(d, d.counts[fault], fault)
	}
	for _, activity := range []string{cancelled, answered} {
		assert.Positive(d, d.counts[activity], activity)
	}
}
