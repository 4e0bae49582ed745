package failover_test

import (
	"cmp"
	"database/sql"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/standby"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// route is how a DSN leads to the new primary.
type route string

const (
	severalHosts route = "hosts"
	movingName   route = "moving-name" // It has one address, which changes, as on a hosted database.
	twoAddresses route = "two-addresses"
)

// These times count from the loss.
const (
	promotionDelay = 15 * time.Second
	nameDelay      = time.Minute
)

// These stand in place of a driver. Each is a whole program of the manual, in a process of its own. It cannot resolve
// the test's names, so its route must be severalHosts.
const (
	readmeProgram   = "readme"
	adoptingProgram = "adopting"
)

// drill is a service that loses its database's machine.
type drill struct {
	wiring
	driver string
	route  route
	broker services.Name // RabbitMQ by default
	isIdle bool          // No message is running at the loss.

	// plainDSN has only what a driver needs in order to find the new primary.
	plainDSN bool
}

func TestServiceOutlivesItsDatabasesMachine(t *testing.T) {
	t.Parallel()
	outbox, plugin := wiring{outbox: true}, wiring{plugin: true, outbox: true}
	drills := []drill{
		{driver: stores.OpenDB, route: severalHosts, wiring: outbox},
		{driver: readmeProgram, route: severalHosts, broker: services.Kafka},
		{driver: adoptingProgram, route: severalHosts},
		{driver: stores.OpenDB, route: movingName},
		{driver: stores.OpenDB, route: twoAddresses, isIdle: true},
		{driver: stores.Pool, route: movingName, isIdle: true, wiring: outbox},
		{driver: stores.Pool, route: twoAddresses, broker: services.Kafka},
		{driver: "pgx", route: severalHosts, isIdle: true},
		{driver: "pgx", route: movingName, wiring: outbox},
		{driver: "mysql", route: twoAddresses, wiring: outbox},
		{driver: "mysql", route: movingName, isIdle: true, broker: services.Kafka},
		{driver: stores.OpenDB, route: severalHosts, wiring: plugin},
		{driver: stores.Pool, route: twoAddresses, isIdle: true, wiring: plugin, broker: services.Kafka},
	}
	if !need.Long() {
		drills = drills[:1]
	}
	runAtOnce(t, drills, 4*time.Minute)
}

// Without Watermill's Timeout, running messages wait for the subscriber's HandlerTimeout of five minutes.
func TestServiceWithoutTimeoutsOutlivesItsDatabasesMachineOnOpenDB(t *testing.T) {
	onlyLong(t)
	plugin := wiring{plugin: true, outbox: true, noTimeout: true}
	runAtOnce(t, []drill{
		{plainDSN: true, route: severalHosts, driver: readmeProgram},
		{plainDSN: true, route: severalHosts, driver: readmeProgram, isIdle: true},
		{plainDSN: true, route: severalHosts, driver: stores.OpenDB, wiring: wiring{outbox: true}},
		{plainDSN: true, route: severalHosts, driver: stores.OpenDB, wiring: plugin, isIdle: true},
	}, 10*time.Minute)
}

// runAtOnce ignores the limit on parallel tests, because a drill waits nearly all the time.
func runAtOnce(t *testing.T, drills []drill, limit time.Duration) {
	var running sync.WaitGroup
	for _, d := range drills {
		d.broker = cmp.Or(d.broker, services.AMQP4)
		running.Go(func() { t.Run(d.String(), func(t *testing.T) { d.run(t, limit) }) })
	}
	running.Wait()
}

func (d drill) String() string {
	name := fmt.Sprint(d.driver, ",", d.route, ",", d.broker)
	addIf := func(applies bool, word string) {
		if applies {
			name += "," + word
		}
	}
	addIf(d.isIdle, "idle")
	addIf(d.outbox, "outbox")
	addIf(d.plugin, "plugin")
	return name
}

func (d drill) run(t *testing.T, limit time.Duration) {
	s := d.start(t)
	if d.isIdle {
		s.first.dropPackets()
	} else {
		s.dropPacketsDuringTransactions()
	}
	require.Positive(t, s.first.endSessions(), "the service has not used the lost machine")
	lostAt := time.Now()
	s.sendNextVersion()

	time.Sleep(time.Until(lostAt.Add(promotionDelay)))
	if s.pair != nil {
		s.pair.Promote()
		s.db = s.pair.Standby
	}
	if d.route == movingName {
		time.Sleep(time.Until(lostAt.Add(nameDelay)))
		pointName(s.name, s.second)
	}
	reachableAt := time.Now()
	s.sendNextVersion()

	s.awaitAllOnceAndInOrder(limit)
	if d.outbox {
		s.awaitOutputs()
	}
	t.Logf("all events are done %.0f s after the loss, and %.0f s after the DSN has begun to lead to the new primary",
		time.Since(lostAt).Seconds(), time.Since(reachableAt).Seconds())
}

// site is a shop whose service reaches the database through the first of two machines.
type site struct {
	*shop
	first, second *machine
	name          string        // of the database, in the DNS
	pair          *standby.Pair // Nil on MySQL, where both machines lead to one server.
}

// starting lets one drill start its servers at a time.
var starting sync.Mutex

// start returns when the service has handled the first version of all orders.
func (d drill) start(t *testing.T) *site {
	starting.Lock()
	defer starting.Unlock()
	s, dsn := d.newSite(t)
	switch d.driver {
	case readmeProgram:
		s.runReadme(dsn)
	case adoptingProgram:
		s.runAdopting(dsn)
	default:
		s.runRouter(openStoreOfSize(t, d.driver, dsn, shopConnections), d.wiring)
	}
	t.Cleanup(s.first.stop) // A pool would wait for its silent connections.
	s.sendNextVersion()
	s.awaitAllOnceAndInOrder(patience)
	return s
}

// newSite also returns the service's DSN, with the settings that the manual gives.
func (d drill) newSite(t *testing.T) (_ *site, dsn string) {
	if d.driver == "mysql" {
		database := testdb.Create(t, testdb.MySQL)
		config := must(mysql.ParseDSN(database.DSN))(t)
		s := &site{shop: newShop(t, database.Open(t), testdb.MySQL, d.broker)}
		s.first, s.second = newMachines(t, config.Addr, config.Addr)
		config.Addr = s.hostsFor(d.route)
		config.Timeout = must(time.ParseDuration(printed(t, failoverPage, "MySQL's driver \\| `timeout=(\\w+)")))(t)
		return s, config.FormatDSN()
	}
	pair := standby.New(t, standby.Synchronous)
	s := &site{shop: newShop(t, pair.Primary, testdb.PGX, d.broker), pair: pair}
	primary, replica := pair.Addresses()
	s.first, s.second = newMachines(t, primary, replica)
	settings := printed(t, failoverPage, `@db1,db2/shop\?(.*)`)
	if d.route == movingName {
		settings = readmeSettings(t)
	}
	if d.plainDSN {
		settings = "target_session_attrs=read-write&connect_timeout=2"
	}
	return s, "postgres://postgres@" + s.hostsFor(d.route) + "/postgres?" + settings
}

// hostsFor returns the part of a DSN that names the machines.
func (s *site) hostsFor(r route) string {
	port := s.first.address().Port
	s.name = fmt.Sprintf("db%d.test.", port)
	switch r {
	case severalHosts:
		return fmt.Sprint(s.first.address(), ",", s.second.address())
	case movingName:
		pointName(s.name, s.first)
	case twoAddresses:
		pointName(s.name, s.first, s.second)
	}
	return fmt.Sprint(s.name, ":", port)
}

// dropPacketsDuringTransactions stops the next events at locked rows, and loses the machine then. A third of the orders
// send the handler's statement into the void, a third send the commit, and the rest wait for their statement's response.
func (s *site) dropPacketsDuringTransactions() {
	readCommitted := &sql.TxOptions{Isolation: sql.LevelReadCommitted}
	released, kept := must(s.db.BeginTx(s.t.Context(), readCommitted))(s.t), must(s.db.BeginTx(s.t.Context(), readCommitted))(s.t)
	const (
		lockVersion = "SELECT 1 FROM entity_versions WHERE consumer_name = 'stock-status' AND entity = '%d' FOR UPDATE"
		lockOrder   = "SELECT 1 FROM orders WHERE id = '%d' FOR UPDATE"
	)
	for id := 0; id < shopOrders; id += 3 {
		must(released.Exec(fmt.Sprintf(lockVersion, id)))(s.t)
		must(released.Exec(fmt.Sprintf(lockOrder, id+1)))(s.t)
		must(kept.Exec(fmt.Sprintf(lockOrder, id+2)))(s.t)
	}
	s.sendNextVersion()
	await(s.t, "a transaction that waits for its row", func() bool { return s.countWaiting() > 0 })
	time.Sleep(2 * time.Second) // Further transactions reach their rows.
	s.first.dropPackets()
	require.NoError(s.t, released.Rollback())
	time.Sleep(time.Second) // The last responses leave the machine.
	s.first.endSessions()
	require.NoError(s.t, kept.Rollback())
}

func (s *site) countWaiting() int {
	if s.pair == nil {
		return testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM information_schema.processlist"+
			" WHERE db = DATABASE() AND command <> 'Sleep' AND time >= 1")
	}
	return testdb.Count(s.t, s.db, "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'")
}

// onlyLong runs a test in parallel, and only in the long form.
func onlyLong(t *testing.T) {
	t.Helper()
	if !need.Long() {
		t.Skip("it waits for minutes: set TEST_LONG=1")
	}
	t.Parallel()
}

func TestReadmeOutwaitsALongRowLock(t *testing.T) {
	onlyLong(t)
	database := testdb.Create(t, testdb.PGX)
	s := newShop(t, database.Open(t), testdb.PGX, services.AMQP4)
	s.runReadme(database.DSN + "&" + readmeSettings(t))
	s.sendNextVersion()
	s.awaitAllOnceAndInOrder(patience)

	migration := must(s.db.BeginTx(t.Context(), nil))(t)
	must(migration.Exec("SELECT 1 FROM orders WHERE id = '7' FOR UPDATE"))(t)
	s.sendNextVersion()
	time.Sleep(4 * time.Minute) // Six attempts of 30 s would be over by then.
	testdb.Want(t, s.db, 1, "SELECT COUNT(*) FROM orders WHERE status = '1'")
	require.NoError(t, migration.Rollback())
	s.awaitAllOnceAndInOrder(patience)
}

func TestReadmeRunsBehindPgBouncer(t *testing.T) {
	t.Parallel()
	server := services.NewInstance(t, services.Postgres)
	s := newShop(t, standby.Open(t, "pgx", server.Value()), testdb.PGX, services.Kafka)
	pooled := stores.ForPooler("pgx", services.NewInstance(t, services.PgBouncer, server).Value()) + "&" + readmeSettings(t)
	s.runReadme(pooled)
	s.sendNextVersion()
	s.awaitAllOnceAndInOrder(patience)
	require.Equal(t, []string{"0"}, column(t, standby.Open(t, "pgx", pooled), "SHOW lock_timeout"),
		"a transaction's lock timeout has reached the pooler's next client")
}
