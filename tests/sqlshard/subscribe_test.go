package sqlshard_test

import (
	"context"
	"database/sql"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/sqlshard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// Members of a group compete for a shard: no message is skipped or handled out of order, and
// none is handled by two at a time.
func TestMembersTakeTurns(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const members, messages = 3, 300
		handled := make(chan *message.Message)
		for range members {
			from := k.subscribe("group")
			go func() {
				for msg := range from {
					select {
					case handled <- msg:
					case <-k.Context().Done():
						msg.Nack()
					}
				}
			}()
		}
		require.NoError(k, k.publisher(k.config("")).Publish(topic, series("a", messages)...))
		for i := 1; i <= messages; i++ {
			msg := k.receive(handled)
			require.Equal(k, strconv.Itoa(i), string(msg.Payload))
			msg.Ack()
		}
	})
}

// Where the server limits the time of a statement, instances that waited for their turn logged errors all the time.
func TestWaitingForATurnIsNoError(t *testing.T) {
	t.Parallel()
	testdb.On(t, testdb.Remote, func(t *testing.T, database *testdb.Database) {
		k := &kit{T: t, driver: database.Driver, server: database, db: database.Open(t)}
		running := k.subscribe("group")
		require.NoError(k, k.publisher(k.config("")).Publish(topic, event("a", "1")))
		msg := k.receive(running)
		switch {
		case testdb.IsMariaDB(database.Driver):
			k.server = database.With(t, "max_statement_time", "0.5")
		case database.Driver == testdb.PGX: // MySQL has a limit for SELECT alone
			k.server = database.With(t, "statement_timeout", "500")
		}
		log := logs.NewRecorder()
		_, err := brokers.Open(sqlshard.NewSubscriber(k.config("group"), log))(k).Subscribe(t.Context(), topic)
		require.NoError(k, err)
		time.Sleep(2 * time.Second)
		msg.Ack()
		require.Empty(k, log.Errors())
	})
}

// The connection that holds a shard is killed while a handler runs. The message's context ends,
// because another instance may have the shard, and it comes again.
func TestLockIsLost(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		messages := k.subscribe("group")
		require.NoError(k, k.publisher(k.config("")).Publish(topic, series("a", 2)...))
		running := k.receive(messages)
		if k.driver.Name == testdb.PGX.Name {
			k.exec(`SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = 'sqlshard_groups'::regclass
				AND mode = 'RowShareLock' AND pid <> pg_backend_pid()`)
		} else {
			k.exec("KILL " + strconv.Itoa(k.count(`SELECT MAX(t.trx_mysql_thread_id) FROM information_schema.innodb_trx t
				JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE()`)))
		}
		brokers.Await(k, running.Context().Done(), "the context ends")
		running.Nack()
		require.Equal(k, []string{"1", "2"}, k.take(messages, 2))
	})
}

// The network of an instance is silent, as when its machine is gone. Its shards stood still for hours, until the server
// missed it, and it could not even be closed.
func TestInstanceIsSilent(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		var network *proxy.Proxy
		through := *k
		through.server = k.server.Through(k.T, func(upstream string) string {
			network = proxy.New(k.T, upstream)
			return network.Address
		})
		if k.driver.Name == testdb.MySQL.Name {
			through.server = through.server.With(k.T, "wait_timeout", "15")
		}
		silent := k.subscriber(through.config("group"))
		messages, err := silent.Subscribe(k.Context(), topic)
		require.NoError(k, err)
		require.NoError(k, k.publisher(k.config("")).Publish(topic, series("a", 2)...))
		running := k.receive(messages)
		network.Stall()
		others := k.subscribe("group")
		brokers.Await(k, running.Context().Done(), "the context ends")
		require.Equal(k, []string{"1", "2"}, k.take(others, 2))

		closed := make(chan error, 1)
		go func() { closed <- silent.Close() }()
		select {
		case err := <-closed:
			require.NoError(k, err)
		case <-time.After(patience):
			network.Release()
			require.Fail(k, "Close does not return")
		}
	})
}

// After a failover the old primary is read-only, and MySQL keeps its connections open. Nothing was published and acknowledged any
// more until the service was restarted.
func TestServerIsReadOnly(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		reading, writing := k.config("group"), k.config("")
		sub, pub := k.subscriber(reading), k.publisher(writing)
		require.NoError(k, sub.SubscribeInitialize(topic))
		require.NoError(k, pub.Publish(topic, event("a", "1")))
		k.demote(reading.DB)
		k.demote(writing.DB)
		require.Eventually(k, func() bool { return pub.Publish(topic, event("a", "2")) == nil }, patience, 10*time.Millisecond)
		messages, err := sub.Subscribe(k.Context(), topic)
		require.NoError(k, err)
		go func() {
			for msg := range messages {
				msg.Ack()
			}
		}()
		require.Eventually(k, func() bool { return k.count("SELECT MAX(acked_offset) FROM sqlshard_groups") == 2 }, patience, 10*time.Millisecond)
	})
}

// demote makes all connections of a pool read-only. New ones are not.
func (k *kit) demote(db *sql.DB) {
	statement := "SET SESSION TRANSACTION READ ONLY"
	if k.driver.Name == testdb.PGX.Name {
		statement = "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY"
	}
	most := db.Stats().MaxOpenConnections
	db.SetMaxIdleConns(most)
	for range most {
		conn, err := db.Conn(k.Context())
		require.NoError(k, err)
		defer conn.Close() //nolint:errcheck // after all, so that they are not the same
		_, err = conn.ExecContext(k.Context(), statement)
		require.NoError(k, err)
	}
}

// A turn with a shard ends after a second. The handler that runs then had only CloseTimeout left, and one that needs more
// never got further.
func TestHandlerOutlivesItsTurn(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		config := k.config("group")
		config.CloseTimeout = time.Millisecond
		messages, err := k.subscriber(config).Subscribe(k.Context(), topic)
		require.NoError(k, err)
		require.NoError(k, k.publisher(k.config("")).Publish(topic, series("a", 2)...))
		running := k.receive(messages)
		select {
		case <-running.Context().Done():
			require.Fail(k, "the context of a running handler ended")
		case <-time.After(2 * time.Second):
		}
		running.Ack()
		require.Equal(k, []string{"2"}, k.take(messages, 1))
	})
}

// V52: on MariaDB each message cost a look at all that were acknowledged before. Now they are
// not even read, and deleted when all groups have acknowledged them.
func TestAcknowledgedMessagesCostNothing(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const old = 20_000
		config := k.config("group")
		var query atomic.Value
		config.DB = testdb.Hook(k, config.DB, func(_ context.Context, e sqlhook.Event) error {
			if strings.Contains(e.Query, "payload") {
				query.Store(e.Query)
			}
			return nil
		})
		sub, pub, shard := k.subscriber(config), k.publisher(k.config("")), ordering.Shard("a", shards)
		require.NoError(k, sub.SubscribeInitialize(topic))
		require.NoError(k, k.subscriber(k.config("slow")).SubscribeInitialize(topic))
		k.exec("INSERT INTO sqlshard_messages (topic, shard, message_offset, uuid, metadata, payload) SELECT ?, "+strconv.Itoa(shard)+", i, '', '', '' FROM "+testdb.Numbers(old), topic)
		k.exec("UPDATE sqlshard_shards SET last_offset = ? WHERE shard = ?", old, shard)
		k.exec("UPDATE sqlshard_groups SET acked_offset = ? WHERE shard = ? AND consumer_group = 'group'", old, shard)
		require.NoError(k, pub.Publish(topic, event("a", "new")))
		messages, err := sub.Subscribe(k.Context(), topic)
		require.NoError(k, err)
		require.Equal(k, []string{"new"}, k.take(messages, 1))
		require.Less(k, k.rowsRead(query.Load().(string), topic, shard, old, 100), 100) //nolint:forcetypeassert // see above

		// Only what the slow group has acknowledged too is deleted.
		k.exec("UPDATE sqlshard_groups SET acked_offset = ? WHERE shard = ? AND consumer_group = 'slow'", old-5, shard)
		require.Eventually(k, func() bool { return k.count("SELECT COUNT(*) FROM sqlshard_messages") == 6 }, patience, 50*time.Millisecond)
	})
}

// A group that came after messages were deleted was behind for ever, and asked for them five times a second.
func TestNewGroupIsNotBehindDeletedMessages(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		pub := k.publisher(k.config(""))
		require.NoError(k, pub.Publish(topic, series("a", 3)...))
		k.exec("DELETE FROM sqlshard_messages") // as when all groups have acknowledged them
		messages := k.subscribe("new")
		require.Eventually(k, func() bool {
			return k.count("SELECT COUNT(*) FROM sqlshard_groups g JOIN sqlshard_shards s ON s.topic = g.topic AND s.shard = g.shard WHERE g.acked_offset < s.last_offset") == 0
		}, patience, 20*time.Millisecond)
		require.NoError(k, pub.Publish(topic, event("a", "4")))
		require.Equal(k, []string{"4"}, k.take(messages, 1))
	})
}

// Somebody empties the tables of a service that runs. Its subscriptions got nothing any more, and said nothing.
func TestTablesAreEmptied(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		messages := k.subscribe("group")
		for _, table := range []string{"sqlshard_messages", "sqlshard_groups", "sqlshard_shards"} {
			k.exec("DELETE FROM " + table)
		}
		require.NoError(k, k.publisher(k.config("")).Publish(topic, series("a", 2)...))
		require.Equal(k, []string{"1", "2"}, k.take(messages, 2))
	})
}

// rowsRead returns how many rows the server looks at for a query.
func (k *kit) rowsRead(query string, args ...any) (rows int) {
	conn, err := k.db.Conn(k.Context())
	require.NoError(k, err)
	defer conn.Close() //nolint:errcheck // back to the pool
	if k.driver.Name == testdb.PGX.Name {
		plan, err := conn.QueryContext(k.Context(), "EXPLAIN (ANALYZE, BUFFERS) "+query, args...)
		require.NoError(k, err)
		defer plan.Close() //nolint:errcheck // only read
		for plan.Next() {
			var line string
			require.NoError(k, plan.Scan(&line))
			if _, after, found := strings.Cut(line, "shared hit="); found && rows == 0 { // pages, of which a full look takes hundreds
				rows, err = strconv.Atoi(strings.Fields(after)[0])
				require.NoError(k, err)
			}
		}
		return rows
	}
	reads := func() (sum int) {
		for _, counter := range []string{"next", "key", "prev", "rnd_next"} {
			var n int
			status := conn.QueryRowContext(k.Context(), "SHOW SESSION STATUS LIKE 'Handler_read_"+counter+"'")
			require.NoError(k, status.Scan(new(string), &n))
			sum += n
		}
		return sum
	}
	idle := reads()
	idle = reads() - idle // what asking costs
	before := reads()
	result, err := conn.QueryContext(k.Context(), query, args...)
	require.NoError(k, err)
	for result.Next() {
		rows++
	}
	require.NoError(k, result.Close())
	return reads() - before - idle
}

// A turn takes about 1 MiB, but drivers read all messages that it asked for: 10 GB for 100 of 2 MB.
func TestLargeMessagesAreNotReadInEachTurn(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const messages, size = 30, 1 << 20
		large := series("a", messages)
		for _, msg := range large {
			msg.Payload = make([]byte, size)
		}
		require.NoError(k, k.publisher(k.config("")).Publish(topic, large...))
		var network *proxy.Proxy
		through := *k
		through.server = k.server.Through(k.T, func(upstream string) string {
			network = proxy.New(k.T, upstream)
			return network.Address
		})
		k.take(through.subscribe("group"), messages)
		require.Less(k, network.Bytes.Load(), int64(3*messages*size))
	})
}

// Handlers and subscriptions in one pool would wait for each other if it were too small.
func TestPoolIsTooSmallB91(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		config := k.config("group")
		config.DB.SetMaxOpenConns(shards + 1)
		sub := k.subscriber(config)
		_, err := sub.Subscribe(k.Context(), topic)
		require.ErrorIs(k, err, ordering.ErrInvalidOption)
		require.ErrorContains(k, err, "limit of 5 open connections, must be 6")
		config.DB.SetMaxOpenConns(shards + 2)
		_, err = sub.Subscribe(k.Context(), topic)
		require.NoError(k, err)

		// Each group has a Subscriber of its own.
		config.Group = "other"
		other := k.subscriber(config)
		_, err = other.Subscribe(k.Context(), topic)
		require.ErrorContains(k, err, "limit of 6 open connections, must be 10")
		require.NoError(k, sub.Close())
		_, err = other.Subscribe(k.Context(), topic)
		require.NoError(k, err)
	})
}

// Handlers that publish have all connections of the smallest pool, and would wait for one more if the
// publisher had no other pool: 34 of 800 messages in 40 s.
func TestHandlersPublishThroughAnotherPool(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		const messages = 200
		config, pub := k.config("group"), k.publisher(k.config(""))
		config.DB.SetMaxOpenConns(shards + 2)
		store := teststore.Open(k, config.DB)
		for i := range messages {
			require.NoError(k, pub.Publish(topic, event(strconv.Itoa(i), "")))
		}
		router, err := message.NewRouter(message.RouterConfig{}, nil)
		require.NoError(k, err)
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("entity"), middleware.AnyOrder()))
		router.AddConsumerHandler("handler", topic, k.subscriber(config), func(msg *message.Message) error {
			return pub.Publish("out", event(msg.Metadata.Get("entity"), ""))
		})
		done := make(chan error, 1)
		go func() { done <- router.Run(k.Context()) }()
		require.Eventually(k, func() bool { return k.count("SELECT COUNT(*) FROM sqlshard_messages WHERE topic = 'out'") == messages }, patience, 50*time.Millisecond)
		require.NoError(k, router.Close())
		require.NoError(k, <-done)
	})
}

// Rows that somebody else wrote don't stop their shard.
func TestForeignRows(t *testing.T) {
	t.Parallel()
	onEach(t, func(k *kit) {
		messages, shard := k.subscribe("group"), ordering.Shard("a", shards)
		foreign := []string{"", "no JSON", `{"a": 1}`, "null", `{"a": "b"}`}
		for i, metadata := range foreign {
			k.exec("INSERT INTO sqlshard_messages (topic, shard, message_offset, uuid, metadata, payload) VALUES (?, ?, ?, '', ?, 'x')", topic, shard, i+1, metadata)
		}
		k.exec("UPDATE sqlshard_shards SET last_offset = ? WHERE shard = ?", len(foreign), shard)
		for i := range foreign {
			msg := k.receive(messages)
			require.Equal(k, strconv.Itoa(i+1), msg.Metadata.Get(sqlshard.OffsetMetadata))
			msg.Ack()
		}
	})
}

// V52: on two nodes of Galera a shard had two consumers.
func TestGaleraIsRefusedV52(t *testing.T) {
	t.Parallel()
	db, err := sql.Open("mysql", services.NewInstance(t, services.Galera).Value())
	require.NoError(t, err)
	defer db.Close() //nolint:errcheck // nothing is open
	_, err = sqlshard.NewSubscriber(sqlshard.Config{DB: db, Group: "group"}, nil)
	require.ErrorIs(t, err, ordering.ErrInvalidOption)
	require.ErrorContains(t, err, "wsrep_on is ON")
}
