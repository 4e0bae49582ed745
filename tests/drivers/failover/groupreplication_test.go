package failover_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/storetest"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/chaos"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	// readsLatest is the parameter that docs/operations/databases.md prescribes for several primaries.
	readsLatest = "&group_replication_consistency=%27BEFORE%27"

	// reachesAll also makes a commit wait until all members have it.
	reachesAll = "&group_replication_consistency=%27BEFORE_AND_AFTER%27"
)

func TestClusterGroupReplication(t *testing.T) {
	if os.Getenv("TEST_CLUSTER") == "" {
		t.Skip("make test-cluster runs it")
	}
	t.Run(string(services.SinglePrimary), func(t *testing.T) {
		g := mysqlGroup{Group: services.NewGroup(t, services.SinglePrimary, 3)}
		g.testEitherMode(t)
		t.Run("a secondary is refused", func(t *testing.T) {
			primary := must(g.Primary(t.Context(), 0))(t)
			db := must(sql.Open("mysql", g.Members[(primary+1)%3].Value()))(t)
			defer func() { _ = db.Close() }()
			_, err := deduplicator.Open(t.Context(), db)
			require.ErrorIs(t, err, deduplicator.ErrUnavailable)
		})
	})
	t.Run(string(services.MultiPrimary), func(t *testing.T) {
		g := mysqlGroup{Group: services.NewGroup(t, services.MultiPrimary, 3), parameters: readsLatest}
		t.Run("settings", g.testSettings)
		t.Run("a lagging primary", g.testLaggingPrimary)
		t.Run("a conflict between primaries", g.testConflicts)
		t.Run("a conflict commits no part of a transaction group", g.testConflictingGroups)
		g.testEitherMode(t)
	})
}

type mysqlGroup struct {
	*services.Group
	parameters string // of the DSN
}

// clear drops all tables at the end of a test.
func (g mysqlGroup) clear(t *testing.T) {
	db := g.Open(t, 0, reachesAll)
	t.Cleanup(func() {
		for _, statement := range []string{"DROP DATABASE test", "CREATE DATABASE test"} {
			_, err := db.Exec(statement)
			require.NoError(t, err)
		}
	})
}

func (g mysqlGroup) store(t *testing.T, member int) *deduplicator.Store {
	t.Helper()
	return must(deduplicator.Open(t.Context(), g.Open(t, member, g.parameters)))(t)
}

func (g mysqlGroup) testEitherMode(t *testing.T) {
	t.Run("storetest", func(t *testing.T) { storetest.Test(t, g.Open(t, 0, g.parameters)) })
	t.Run("an abandoned session is ended", g.testAbandonedSession)
	t.Run("chaos", g.testChaos)
}

func (g mysqlGroup) testSettings(t *testing.T) {
	g.clear(t)
	for level, warns := range map[string]bool{
		"EVENTUAL": true, "BEFORE_ON_PRIMARY_FAILOVER": true, "BEFORE": false, "AFTER": false, "BEFORE_AND_AFTER": false,
	} {
		store := must(deduplicator.Open(t.Context(), g.Open(t, 0, "&group_replication_consistency=%27"+level+"%27")))(t)
		warnings := strings.Join(store.Warnings(), "\n")
		require.Equal(t, warns, strings.Contains(warnings, "group_replication_consistency"), "%s: %s", level, warnings)
	}
	_, err := deduplicator.Open(t.Context(), g.Open(t, 0, g.parameters), deduplicator.Isolation(sql.LevelSerializable))
	require.ErrorIs(t, err, deduplicator.ErrInvalidOption)
	require.ErrorContains(t, err, "group_replication_enforce_update_everywhere_checks")
}

// One primary holds an entity's first event. The second arrives at another, which has not applied that yet.
func (g mysqlGroup) testLaggingPrimary(t *testing.T) {
	for name, test := range map[string]struct {
		parameters string
		want       []string
	}{
		"reorders by default":                    {"", []string{"2", "1"}},
		"keeps the order with the DSN's setting": {readsLatest, []string{"1", "2"}},
	} {
		t.Run(name, func(t *testing.T) {
			g.clear(t)
			db := g.Open(t, 0, readsLatest)
			testdb.Exec(t, db, "CREATE TABLE effects (id serial PRIMARY KEY, number int, written datetime(6))")
			testdb.Exec(t, db, "CREATE TABLE obstacle (id int PRIMARY KEY)")
			var failing atomic.Bool
			failing.Store(true)
			var brokers []*aheadtest.Broker
			for member := range 2 {
				testdb.Count(t, g.Open(t, member, readsLatest), "SELECT COUNT(*) FROM effects") // It has all tables.
				brokers = append(brokers, runKeepOrder(t, g.Open(t, member, test.parameters), &failing))
			}

			endLag := g.lockObstacle(t, 1)
			testdb.Exec(t, db, "DELETE FROM obstacle")
			brokers[0].Add(0, app.Event("order", 1))
			brokers[0].AwaitAcks(t)
			brokers[1].Add(0, app.Event("order", 2))
			if test.parameters == "" {
				brokers[1].AwaitAcks(t)
			} else {
				time.Sleep(time.Second) // It must not be applied meanwhile.
			}
			endLag()
			brokers[1].AwaitAcks(t)
			failing.Store(false)
			testdb.Await(t, db, 2, "SELECT COUNT(*) FROM effects")
			require.Equal(t, test.want, column(t, db, "SELECT number FROM effects ORDER BY written"))
		})
	}
}

// runKeepOrder starts an instance whose handler fails on an entity's first event for as long as failing is set.
func runKeepOrder(t *testing.T, db *sql.DB, failing *atomic.Bool) *aheadtest.Broker {
	broker, router := aheadtest.New(1), message.NewDefaultRouter(watermill.NopLogger{})
	store := must(deduplicator.Open(t.Context(), db, deduplicator.Isolation(sql.LevelReadCommitted)))(t)
	router.AddPlugin(middleware.Deduplicate(store, app.Key, middleware.KeepOrder(app.Entity)))
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		number := msg.Metadata.Get("number")
		if number == "1" && failing.Load() {
			return errors.New("planned failure")
		}
		_, err := middleware.Tx(msg.Context()).Exec("INSERT INTO effects (number, written) VALUES (?, NOW(6))", number)
		return err
	})
	routers.Run(t, router)
	return broker
}

// lockObstacle makes a member lag from the moment that another one empties the table obstacle.
func (g mysqlGroup) lockObstacle(t *testing.T, member int) (unlock func()) {
	testdb.Exec(t, g.Open(t, member, reachesAll), "INSERT INTO obstacle VALUES (1)")
	conn := must(g.Open(t, member, "").Conn(t.Context()))(t) // With readsLatest, UNLOCK would wait for the lag to end.
	t.Cleanup(func() { _ = conn.Close() })
	must(conn.ExecContext(t.Context(), "LOCK TABLES obstacle READ"))(t)
	return func() {
		_, err := conn.ExecContext(t.Context(), "UNLOCK TABLES")
		assert.NoError(t, err)
	}
}

// Another primary commits a row that the transaction has written. That is contention like a deadlock, which must not
// use up the message's attempts, and no part of the transaction may be durable.
func (g mysqlGroup) testConflicts(t *testing.T) {
	g.clear(t)
	store, other := g.store(t, 0), g.Open(t, 1, readsLatest)
	local := g.Open(t, 0, "")
	testdb.Exec(t, other, "CREATE TABLE stock (id varchar(200) PRIMARY KEY, n int NOT NULL)")
	testdb.Exec(t, other, "CREATE TABLE obstacle (id int PRIMARY KEY)")

	// conflict writes a row in tx and on the other primary. The next statement of tx reports that, or its commit. If
	// the other's write has not been applied here by then, the commit fails certification.
	conflict := func(t *testing.T, tx *core.Tx, at string) error {
		row := " WHERE id = '" + t.Name() + "'"
		before := testdb.Count(t, other, "SELECT n FROM stock"+row)
		if _, err := tx.Exec("UPDATE stock SET n = n + 1000" + row); err != nil {
			return err
		}
		if at == "certification" { // The lock stops the other's transaction here before it reaches the row.
			unlock := g.lockObstacle(t, 0)
			time.AfterFunc(500*time.Millisecond, unlock)
			winner := must(other.Begin())(t)
			must(winner.Exec("DELETE FROM obstacle"))(t)
			must(winner.Exec("UPDATE stock SET n = n + 1" + row))(t)
			return winner.Commit()
		}
		testdb.Exec(t, other, "UPDATE stock SET n = n + 1"+row)
		testdb.Await(t, local, before+1, "SELECT n FROM stock"+row)
		if at == "statement" {
			var n int
			return tx.QueryRow("SELECT n FROM stock WHERE id = ?", "any").Scan(&n)
		}
		return nil
	}
	for _, at := range []string{"statement", "commit", "certification"} {
		t.Run("single/"+at, func(t *testing.T) {
			id := t.Name()
			testdb.Exec(t, other, "INSERT INTO stock VALUES (?, 0)", id)
			const conflicts = 3
			calls := 0
			isNew, err := core.StoreOf(store).Process(t.Context(), claimOf(t.Name()), func(_ context.Context, tx *core.Tx) error {
				if calls++; calls > conflicts {
					return nil
				}
				return conflict(t, tx, at)
			})
			require.NoError(t, err)
			require.True(t, isNew)
			testdb.Want(t, other, conflicts, "SELECT n FROM stock WHERE id = '"+id+"'")
		})
		t.Run("group/"+at, func(t *testing.T) {
			id := t.Name()
			testdb.Exec(t, other, "INSERT INTO stock VALUES (?, 0)", id)
			claims := []core.Claim{claimOf(t.Name())}
			err := core.StoreOf(store).ProcessGroup(t.Context(), claims, func(tx *core.Tx) (int, error) { return 1, conflict(t, tx, at) })
			require.True(t, sqldb.Transient(err), "error %v, want a conflict", err)
			testdb.Want(t, other, 1, "SELECT n FROM stock WHERE id = '"+id+"'")
			require.NoError(t, core.StoreOf(store).ProcessGroup(t.Context(), claims, func(*core.Tx) (int, error) { return 1, nil }))
		})
	}
}

// In an XA transaction, MySQL does not report a conflict that arrives just as a write ends. No test can choose that
// moment, so two primaries compete for a few rows until it has happened many times.
func (g mysqlGroup) testConflictingGroups(t *testing.T) {
	g.clear(t)
	stores := []*deduplicator.Store{g.store(t, 0), g.store(t, 1)}
	db := g.Open(t, 0, g.parameters)
	testdb.Exec(t, db, "CREATE TABLE stock (id int PRIMARY KEY, n int)")
	testdb.Exec(t, db, "CREATE TABLE effects (id varchar(20) PRIMARY KEY)")
	testdb.Exec(t, db, "INSERT INTO stock VALUES (0, 0), (1, 0), (2, 0)")

	const workers, groups, writes = 6, 300, 5
	var committed atomic.Int32
	var running sync.WaitGroup
	for worker := range workers {
		running.Go(func() {
			for group := range groups {
				key := fmt.Sprint(worker, "-", group)
				err := core.StoreOf(stores[worker%2]).ProcessGroup(t.Context(), []core.Claim{claimOf(key)}, func(tx *core.Tx) (int, error) {
					_, err := tx.Exec("UPDATE stock SET n = n + 1 WHERE id = ?", group%3)
					for i := 0; i < writes && err == nil; i++ {
						_, err = tx.Exec("INSERT INTO effects VALUES (?)", fmt.Sprint(key, "-", i))
					}
					return 1, err
				})
				if err == nil {
					committed.Add(1)
				}
			}
		})
	}
	running.Wait()

	require.Positive(t, committed.Load())
	require.Less(t, int(committed.Load()), workers*groups, "there was no conflict")
	for _, store := range stores {
		pool := store.DB()
		testdb.Want(t, pool, int(committed.Load()), "SELECT COUNT(*) FROM processed_messages")
		testdb.Want(t, pool, int(committed.Load())*writes, "SELECT COUNT(*) FROM effects")
		testdb.Want(t, pool, 1, "SELECT @@autocommit")
	}
}

// The handler's statement waits for a row that stays locked, and ignores the end of its message.
func (g mysqlGroup) testAbandonedSession(t *testing.T) {
	g.clear(t)
	store, side := g.store(t, 0), g.Open(t, 0, g.parameters)
	require.Empty(t, store.Warnings())
	testdb.Exec(t, side, "CREATE TABLE locked (id int PRIMARY KEY, n int)")
	testdb.Exec(t, side, "INSERT INTO locked VALUES (1, 0)")
	job := must(side.BeginTx(t.Context(), nil))(t)
	defer func() { _ = job.Rollback() }()
	must(job.ExecContext(t.Context(), "UPDATE locked SET n = 1"))(t)

	for _, path := range []string{"single", "group"} {
		ctx, timeOut := context.WithCancelCause(t.Context())
		work := func(_ context.Context, tx *core.Tx) error {
			time.AfterFunc(200*time.Millisecond, func() { timeOut(context.DeadlineExceeded) })
			_, err := tx.ExecContext(context.WithoutCancel(ctx), "UPDATE locked SET n = 2")
			return &core.WorkError{Err: err}
		}
		var err error
		if path == "group" {
			err = core.StoreOf(store).ProcessGroup(ctx, []core.Claim{claimOf(path)}, func(tx *core.Tx) (int, error) { return 1, work(ctx, tx) })
		} else {
			_, err = core.StoreOf(store).Process(ctx, claimOf(path), work)
		}
		require.Error(t, err, path)
		require.False(t, sqldb.LockTimeout(err), "%s: the statement has run to its end: %v", path, err)
		require.True(t, must(core.StoreOf(store).Process(t.Context(), claimOf(path), nothing))(t), path)
	}
	require.NoError(t, job.Commit(), "another session was ended")
}

// With several primaries, two instances have one each, and the third spreads its connections over all.
func (g mysqlGroup) testChaos(t *testing.T) {
	killed := -1
	kill := chaos.Fault{Name: "a primary is killed", Inject: func(t *testing.T) {
		killed = must(g.Primary(t.Context(), killed+1))(t)
		require.NoError(t, g.Members[killed].Kill())
		require.NoError(t, g.AwaitExpulsion(t.Context(), killed))
	}}
	rejoin := chaos.Fault{Name: "it rejoins", Inject: func(t *testing.T) { require.NoError(t, g.Rejoin(t.Context(), killed)) }}
	pools := []*sql.DB{g.Open(t, 0, g.parameters), g.Open(t, 1, g.parameters), g.Open(t, services.AnyPrimary, g.parameters)}
	chaos.Run(t, pools, kill, rejoin, kill, rejoin)
}
