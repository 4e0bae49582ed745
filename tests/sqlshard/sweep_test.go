package sqlshard_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/lib/pq"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

const kB, mB = 1 << 10, 1 << 20

// statement is one that a client sends. Its patterns are regular expressions for a request's bytes, in any case.
type statement struct {
	name, pattern string
	after         string        // The statement is the first match after a request that matches this.
	only          sqldb.Dialect // The other dialect does not send it.
	isShort       bool
}

const (
	atBegin    = `begin isolation|set transaction`
	atCommit   = `commit(\x00|$)`
	atCleaning = `min\(message_offset\)`
	atDelete   = `delete from`
)

// The lists omit the statements of the constructors, which share one timeout, and the query with which a publisher
// checks the size of an oversized message. pgx sends a statement's text only once on each connection.
var (
	creatingStatements = []statement{
		{name: "counting the shards", pattern: `count\(\*\) from sqlshard_shards`},
		{name: "finding used offsets", pattern: `union all`},
		{name: "inserting the shards", pattern: `insert into sqlshard_shards`},
	}
	publisherStatements = slices.Concat(creatingStatements, []statement{
		{name: "the begin", pattern: atBegin},
		{name: "the start", pattern: `start transaction`, only: sqldb.MySQL},
		{name: "taking offsets", pattern: `update sqlshard_shards`},
		{name: "inserting messages", pattern: `insert into sqlshard_messages`},
		{name: "the commit", pattern: atCommit, isShort: true},
		{name: "the rollback", pattern: `rollback`},
	})
	subscriberStatements = slices.Concat(creatingStatements, []statement{
		{name: "counting the group's rows", pattern: `count\(\*\) from sqlshard_groups`},
		{name: "inserting the group's rows", pattern: `insert into sqlshard_groups`},
		{name: "the poll", pattern: `left join`},
		{name: "a turn's begin", pattern: atBegin},
		{name: "a turn's start", pattern: `start transaction`, only: sqldb.MySQL},
		{name: "a turn's lock", pattern: `for update`},
		{name: "measuring messages", pattern: `octet_length`, isShort: true},
		{name: "loading messages", pattern: `metadata, payload from`},
		{name: "a turn's ping", pattern: `select 1(\x00|$)`, after: `for update`},
		{name: "finding the first message again", pattern: `select uuid, metadata from`},
		{name: "storing the offset", pattern: `set acked_offset`},
		{name: "a turn's commit", pattern: atCommit, isShort: true},
		{name: "an empty turn's rollback", pattern: `rollback`, isShort: true},
	})
	cleaningStatements = []statement{
		{name: "checking the groups", pattern: `using \(topic, shard\)`},
		{name: "finding acked messages", pattern: atCleaning},
		{name: "the cleaning's begin", pattern: atBegin, after: atCleaning},
		{name: "the cleaning's idle timeout", pattern: `select set_config`, only: sqldb.PostgreSQL},
		{name: "the cleaning's start", pattern: `start transaction`, after: atCleaning, only: sqldb.MySQL},
		{name: "finding acked messages again", pattern: atCleaning, after: `start transaction`, only: sqldb.MySQL},
		{name: "deleting", pattern: atDelete},
		{name: "the cleaning's commit", pattern: atCommit, after: atDelete},
	}
)

// onlyForCreating has the permissions that a client no longer uses once its topic and its consumer group exist.
var onlyForCreating = map[string]bool{
	"publisher/INSERT ON sqlshard_shards":  true,
	"subscriber/INSERT ON sqlshard_shards": true,
	"subscriber/INSERT ON sqlshard_groups": true,
}

// fault is a row of the sweep. It gives a cell for each database.
type fault struct {
	name    string
	strike  func(c *cell)
	only    sqldb.Dialect
	isShort bool
}

// linkFaults has the longest cells, so they start first.
var linkFaults = []fault{
	{name: "subscriber/frozen in a large response", strike: (*cell).freezeInAResponse},
	{name: "subscriber/slow link/one read of 40 MB", strike: backlog{size: 40 * mB, shards: 1, prefetch: 64 * mB}.read},
	{name: "subscriber/slow link/small prefetch", strike: backlog{size: 24 * mB, shards: 8, prefetch: 256 * kB}.read},
	{name: "subscriber/slow link/4 MB", strike: backlog{size: 4 * mB, shards: 2}.read, isShort: true},
	// The offsets need not advance until the link is fast again: see sqlshard.Config.PrefetchBytes.
	{name: "subscriber/slow link/24 MB", strike: backlog{size: 24 * mB, shards: 8, slowFor: 40 * time.Second}.read},
	{name: "subscriber/frozen while prefetching", strike: (*cell).freezeWhilePrefetching},
	{name: "publisher/frozen in a large request", strike: (*cell).freezeInARequest, isShort: true},
	{name: "publisher/slow link", strike: (*cell).publishOverASlowLink},
	{name: "both/proxy accepts and closes", strike: (*cell).acceptAndClose},
	{name: "both/new logins fail", strike: (*cell).refuseLogins},
}

func faults() []fault {
	all := slices.Clone(linkFaults)
	add := func(name string, statements []statement, isShort bool, strike func(*cell, statement)) {
		for _, s := range statements {
			all = append(all, fault{name + s.name, func(c *cell) { strike(c, s) }, s.only, isShort && s.isShort})
		}
	}
	add("subscriber/frozen at ", cleaningStatements, true, (*cell).freezeCleaning)
	add("subscriber/frozen at ", subscriberStatements, true, (*cell).freezeSubscriber)
	add("subscriber/closed while frozen at ", slices.Concat(cleaningStatements, subscriberStatements), false, (*cell).closeFrozen)
	add("publisher/frozen at ", publisherStatements, true, (*cell).freezePublisher)

	for _, table := range []string{"sqlshard_shards", "sqlshard_groups", "sqlshard_messages"} {
		name := "subscriber/" + table + " is locked"
		all = append(all,
			fault{name: name, strike: func(c *cell) { c.lockTable(c.proxied, table, "has not responded|deadline exceeded") }},
			fault{name: name + ", with a lock timeout", strike: func(c *cell) {
				c.lockTable(c.proxied.withLockTimeout(5), table, "lock timeout|Lock wait timeout")
			}})
	}

	withdraw := func(client string, needs privileges, strike func(c *cell, permission string, isRunning bool)) {
		for _, permission := range needs.each() {
			name := client + "/" + permission
			all = append(all, fault{name: name + " is missing at first", strike: func(c *cell) { strike(c, permission, false) }})
			if !onlyForCreating[name] {
				all = append(all, fault{
					name: name + " is withdrawn", strike: func(c *cell) { strike(c, permission, true) },
					isShort: strings.HasPrefix(permission, "UPDATE"),
				})
			}
		}
	}
	withdraw("subscriber", subscriberNeeds, (*cell).withdrawFromSubscriber)
	withdraw("publisher", publisherNeeds, (*cell).withdrawFromPublisher)
	return all
}

// each returns the permissions in the form "SELECT ON sqlshard_shards".
func (p privileges) each() (all []string) {
	for _, on := range [][2]string{{"shards", p.onShards}, {"groups", p.onGroups}, {"messages", p.onMessages}} {
		for privilege := range strings.SplitSeq(on[1], ", ") {
			all = append(all, privilege+" ON sqlshard_"+on[0])
		}
	}
	return all
}

// TestBrokerSweep crosses the publisher and the subscriber, on each database, with the faults of a link, of
// logins, locks and permissions. The clients have the production settings of docs/brokers/sql.md.
func TestBrokerSweep(t *testing.T) {
	t.Parallel()
	var cells []brokers.Cell
	for _, f := range faults() {
		for _, driver := range testdb.Remote {
			if f.only != "" && f.only != driver.Dialect {
				continue
			}
			cells = append(cells, brokers.Cell{Name: driver.Name + "/" + f.name, IsShort: f.isShort, Strike: func(trial *brokers.Trial) {
				f.strike(newCell(trial, driver))
			}})
		}
	}
	for _, s := range slices.Concat(cleaningStatements, subscriberStatements) {
		if s.only != sqldb.MySQL {
			cells = append(cells, brokers.Cell{Name: "pq/subscriber/hangs at " + s.name, Strike: func(trial *brokers.Trial) {
				newCell(trial, testdb.PQ).hangSubscriber(s)
			}})
		}
	}
	const atOnce = 24 // A cell has about five connections, and half of the cells use each server.
	brokers.Sweep(t, atOnce, cells)
}

// cell is an empty database for one trial.
type cell struct {
	*brokers.Trial
	direct, proxied *kit
	link            *proxy.Proxy // between the clients of proxied and the database

	shards, prefetch int
}

func newCell(trial *brokers.Trial, driver testdb.Driver) *cell {
	server := testdb.Create(trial.T, driver)
	c := &cell{Trial: trial, shards: 1}
	c.direct = &kit{T: trial.T, driver: driver, server: server, db: server.Open(trial.T)}
	c.proxied = new(*c.direct)
	c.proxied.server = server.Through(c.T, func(upstream string) string {
		c.link = proxy.New(c.T, upstream)
		return c.link.Address
	})
	if driver.Dialect == sqldb.MySQL {
		c.proxied.server = c.proxied.server.With(c.T, "wait_timeout", "15")
	}
	c.publisher(c.direct) // It creates the tables.
	return c
}

// config has the smallest pool that a subscriber accepts, so that a cell notices a connection that never returns.
func (c *cell) config(k *kit) sqlshard.Config {
	config := k.config("group")
	config.DB.SetMaxOpenConns(c.shards + 2)
	config.DB.SetMaxIdleConns(2)
	config.Shards, config.PrefetchBytes, config.PollInterval = c.shards, c.prefetch, 0
	return config
}

func (c *cell) publisher(k *kit) *sqlshard.Publisher {
	config := c.config(k)
	config.DB.SetMaxOpenConns(1)
	if k == c.proxied {
		config.PublishTimeout = 10 * time.Second
	}
	return testdb.Must(sqlshard.NewPublisher(config, c.Logger))(c.T)
}

func (c *cell) subscriber(k *kit) *sqlshard.Subscriber {
	return testdb.Must(sqlshard.NewSubscriber(c.config(k), c.Logger))(c.T)
}

// listStored is for cells without a subscriber, in which nothing deletes messages.
func (c *cell) listStored() {
	c.Stored = func() []string {
		return testdb.Must(sqldb.Column[string](c.direct.db.QueryContext(c.Context(), "SELECT uuid FROM sqlshard_messages")))(c.T)
	}
}

func (c *cell) hasNoLag() bool {
	return c.direct.count(`SELECT COUNT(*) FROM sqlshard_groups JOIN sqlshard_shards USING (topic, shard)
		WHERE acked_offset < last_offset`) == 0
}

func (c *cell) await(what string, condition func() bool) {
	c.Helper()
	for deadline := time.Now().Add(brokers.RecoveryLimit); !condition(); time.Sleep(200 * time.Millisecond) {
		require.True(c, time.Now().Before(deadline), "waited in vain for %s", what)
	}
}

// freezeAt freezes the first connection that sends the statement.
func (c *cell) freezeAt(s statement) (frozen <-chan struct{}) {
	pattern, after := regexp.MustCompile("(?i)"+s.pattern), regexp.MustCompile("(?i)"+s.after)
	isArmed := s.after == ""
	return c.link.FreezeAt(func(request []byte) bool {
		if isArmed {
			return pattern.Match(request)
		}
		isArmed = after.Match(request)
		return false
	})
}

// publishInTime fails the cell if Publish hangs.
func (c *cell) publishInTime(publisher message.Publisher, messages ...*message.Message) error {
	result := make(chan error, 1)
	go func() { result <- c.Publish(publisher, topic, messages...) }()
	return wait.Receive(c.T, "the result of Publish", result)
}

func (c *cell) freezePublisher(s statement) {
	c.listStored()
	publisher := c.publisher(c.proxied)
	frozen := c.freezeAt(s)
	err := c.publishInTime(publisher, event("a", "1"))
	if !async.IsClosed(frozen) {
		// Only a call that fails sends a rollback. This one fails because its offset is taken.
		c.direct.exec("INSERT INTO sqlshard_messages VALUES (?, 0, 2, '', '', '')", topic)
		err = c.publishInTime(publisher, event("a", "2"))
		c.direct.exec("DELETE FROM sqlshard_messages WHERE uuid = ''")
	}
	require.True(c, async.IsClosed(frozen), "the statement was not sent")
	require.Error(c, err)
}

func (c *cell) freezeInARequest() {
	c.listStored()
	publisher := c.publisher(c.proxied)
	frozen := c.link.FreezeAfter(mB)
	require.Error(c, c.publishInTime(publisher, event("a", strings.Repeat("x", 12*mB))))
	require.True(c, async.IsClosed(frozen), "the link has not frozen")
}

// publishOverASlowLink publishes once within PublishTimeout, and once with more than the link carries in that time.
func (c *cell) publishOverASlowLink() {
	c.listStored()
	publisher := c.publisher(c.proxied)
	c.link.Throttle(200 * kB)
	defer c.link.Throttle(0)
	require.NoError(c, c.publishInTime(publisher, padded(10, 20*kB)...))
	require.Error(c, c.publishInTime(publisher, padded(100, 40*kB)...))
}

// padded returns messages of different entities.
func padded(n, size int) []*message.Message {
	messages, payload := make([]*message.Message, n), strings.Repeat("x", size)
	for i := range messages {
		messages[i] = event(strconv.Itoa(i), payload)
	}
	return messages
}

// slowSubscriber delays its first message, so that the turn has time to check its connection.
type slowSubscriber struct {
	*sqlshard.Subscriber
	until       <-chan struct{} // The delay also ends after seven seconds.
	prefetches  bool            // It subscribes as the plugin does.
	beforeDelay func()
}

func (s *slowSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if s.prefetches {
		ctx, _ = prefetch.NewReader(ctx)
	}
	messages, err := s.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		return nil, err
	}
	delayed := make(chan *message.Message)
	delay := sync.OnceFunc(func() {
		s.beforeDelay()
		select {
		case <-s.until:
		case <-time.After(7 * time.Second):
		}
	})
	go func() {
		defer close(delayed)
		for msg := range messages {
			delay()
			delayed <- msg
		}
	}()
	return delayed, nil
}

// readUntilFrozen subscribes to a new topic and publishes to it, until the subscriber's connection freezes at the
// statement. That can happen in Subscribe, so its result comes through a channel.
func (c *cell) readUntilFrozen(s statement) (brokers.Subscriber, <-chan error) {
	plain, publisher := c.subscriber(c.proxied), c.publisher(c.direct)
	frozen := c.freezeAt(s)
	var subscriber brokers.Subscriber = plain
	if s.after == `for update` {
		subscriber = &slowSubscriber{Subscriber: plain, until: frozen, beforeDelay: func() {}}
	}
	subscribed := make(chan error, 1)
	go func() { subscribed <- c.Read(subscriber, topic) }()
	c.await("Subscribe or the freeze", func() bool { return len(subscribed) > 0 || async.IsClosed(frozen) })
	require.NoError(c, c.Publish(publisher, topic, event("a", "1")))
	wait.Receive(c.T, "the statement", frozen)
	return subscriber, subscribed
}

func (c *cell) freezeSubscriber(s statement) {
	_, subscribed := c.readUntilFrozen(s)
	require.NoError(c, wait.Receive(c.T, "the result of Subscribe", subscribed))
}

// hangSubscriber is for a driver that cannot interrupt a statement, so the fault ends only when the connection does: see
// docs/brokers/sql.md#production-settings.
func (c *cell) hangSubscriber(s statement) {
	defer c.link.Cut() // If the cell fails, Close must still return.
	_, subscribed := c.readUntilFrozen(s)
	c.await("the log to say that a statement hangs", func() bool {
		return slices.ContainsFunc(c.Logger.Errors(), func(e logs.Entry) bool {
			return strings.Contains(e.Err.Error(), "a statement hangs")
		})
	})
	c.link.Cut()
	require.NoError(c, wait.Receive(c.T, "the result of Subscribe", subscribed))
}

func (c *cell) freezeCleaning(s statement) {
	c.freezeSubscriber(s)
	c.await("the cleaning to resume", func() bool { return c.direct.count("SELECT COUNT(*) FROM sqlshard_messages") == 0 })
}

// closeFrozen closes the subscriber while its connection is frozen, and lets another instance take over.
func (c *cell) closeFrozen(s statement) {
	subscriber, subscribed := c.readUntilFrozen(s)
	c.Stop(subscriber)
	_ = wait.Receive(c.T, "the result of Subscribe", subscribed) // It fails if it was still running.
	c.Stop(subscriber)                                           // Read may have recorded it after the first Stop.
	require.NoError(c, c.Read(c.subscriber(c.direct), topic))
}

func (c *cell) freezeWhilePrefetching() {
	frozen := make(chan struct{})
	freeze := func() {
		c.link.Freeze()
		close(frozen)
	}
	require.NoError(c, c.Read(&slowSubscriber{Subscriber: c.subscriber(c.proxied), prefetches: true, beforeDelay: freeze}, topic))
	require.NoError(c, c.Publish(c.publisher(c.direct), topic, event("a", "1")))
	wait.Receive(c.T, "the first message", frozen)
}

// freezeInAResponse freezes the link while the server writes more than the sockets can buffer.
func (c *cell) freezeInAResponse() {
	require.NoError(c, c.Publish(c.publisher(c.direct), topic, padded(1, 12*mB)...))
	c.link.Throttle(200 * kB)
	defer c.link.Throttle(0)
	require.NoError(c, c.Read(c.subscriber(c.proxied), topic))
	c.await("the response to begin", func() bool { return c.link.Bytes.Load() > 100*kB })
	c.link.Freeze()
	require.Less(c, c.link.Bytes.Load(), int64(12*mB), "the response is complete")
}

// backlog is read over a link of 1 MB/s. The link stays slow until all offsets are stored, or for slowFor.
type backlog struct {
	size, shards, prefetch int
	slowFor                time.Duration
}

func (b backlog) read(c *cell) {
	const size, perCall = 256 * kB, 8
	c.shards, c.prefetch = b.shards, b.prefetch
	publisher := c.publisher(c.direct)
	for call := range slices.Chunk(padded(b.size/size, size), perCall) {
		require.NoError(c, c.Publish(publisher, topic, call...))
	}
	c.link.Throttle(mB)
	require.NoError(c, c.Read(c.subscriber(c.proxied), topic))
	if b.slowFor > 0 {
		time.Sleep(b.slowFor)
		assert.True(c, c.hasNoLag() || len(c.Logger.Errors()) > 0, "the subscriber falls behind in silence")
		c.link.Throttle(0)
	}
	c.await("the offsets to be stored", c.hasNoLag)
	c.link.Throttle(0)
}

// without withdraws a permission of the kit's user while during runs.
func without(k *kit, permission string, during func()) {
	k.exec(fmt.Sprintf("REVOKE %s FROM %s", permission, k.user))
	during()
	k.exec(fmt.Sprintf("GRANT %s TO %s", permission, k.user))
}

func (c *cell) withdrawFromPublisher(permission string, isRunning bool) {
	c.listStored()
	user := c.direct.asUserWith(publisherNeeds)
	publisher := c.publisher(user)
	if isRunning {
		require.NoError(c, c.Publish(publisher, topic, event("a", "1")))
	}
	without(user, permission, func() {
		err := c.Publish(publisher, topic, event("a", "2"))
		isDispensable := permission == "SELECT ON sqlshard_groups" || permission == "SELECT ON sqlshard_messages"
		require.Equal(c, isDispensable, err == nil, "Publish has returned %v", err)
	})
}

func (c *cell) withdrawFromSubscriber(permission string, isRunning bool) {
	user := c.direct.asUserWith(subscriberNeeds)
	subscriber, publisher := c.subscriber(user), c.publisher(c.direct)
	if isRunning {
		require.NoError(c, c.Read(subscriber, topic))
	}
	isSubscribed := isRunning
	without(user, permission, func() {
		isSubscribed = isSubscribed || c.Read(subscriber, topic) == nil
		require.NoError(c, c.Publish(publisher, topic, event("a", "1")))
		c.await("an error of Subscribe or in the log", func() bool { return !isSubscribed || len(c.Logger.Errors()) > 0 })
	})
	if !isSubscribed {
		require.NoError(c, c.Read(subscriber, topic))
	}
	c.await("the offset to be stored", c.hasNoLag)
}

// lockOut runs both clients through a fault that ends their connections, and keeps them from making new ones. It lasts
// until the subscriber has reported it with an error that matches the pattern.
func (c *cell) lockOut(k *kit, pattern string, begin func() (end func())) {
	publisher := c.publisher(k)
	require.NoError(c, c.Read(c.subscriber(k), topic))
	require.NoError(c, c.Publish(publisher, topic, event("a", "1")))
	c.AwaitDelivery()
	defer begin()()
	require.Error(c, c.publishInTime(publisher, event("a", "2")))
	require.NoError(c, c.Publish(c.publisher(c.direct), topic, event("a", "3")))
	c.AwaitReport(pattern)
}

// acceptAndClose is the fault of a load balancer that has no server to pass its connections to.
func (c *cell) acceptAndClose() {
	c.lockOut(c.proxied, "Can't read messages", func() func() {
		c.link.Refuse(true)
		return func() {
			assert.Positive(c, c.link.Refusals.Load(), "no client has tried to connect")
			c.link.Refuse(false)
		}
	})
}

// refuseLogins withdraws what a login needs. That alone would leave the open connections working.
func (c *cell) refuseLogins() {
	const all = "SELECT, INSERT, UPDATE, DELETE"
	user := c.proxied.asUserWith(privileges{onShards: all, onGroups: all, onMessages: all})
	refuse, admit, pattern := "ALTER USER %s ACCOUNT LOCK", "ALTER USER %s ACCOUNT UNLOCK", "ccount is locked"
	if user.driver.Dialect == sqldb.PostgreSQL {
		// The DSN logs in as the administrator, and takes the user's role. So the login fails while that has another name.
		refuse, admit, pattern = "ALTER ROLE %s RENAME TO %[1]s_away", "ALTER ROLE %s_away RENAME TO %[1]s", "does not exist"
	}
	c.lockOut(user, pattern, func() func() {
		c.direct.exec(fmt.Sprintf(refuse, user.user))
		c.link.CutWhenConnected(c)
		return func() { c.direct.exec(fmt.Sprintf(admit, user.user)) }
	})
}

// lockTable keeps a table locked until a running subscriber has reported that with an error that matches the pattern.
func (c *cell) lockTable(k *kit, table, pattern string) {
	// The message must be stored before the lock, and read after it. So the subscriber's link waits in between.
	require.NoError(c, c.Read(c.subscriber(k), topic))
	c.link.Stall()
	require.NoError(c, c.Publish(c.publisher(c.direct), topic, event("a", "1")))
	defer c.direct.lockTable(table)()
	c.link.Release()
	c.AwaitReport(pattern)
}
