//go:build unix

package bench_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"math/rand"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

const (
	sharedOrders = 143
	products     = 2001

	// shopPatience is long because PostgreSQL takes a second to detect each deadlock.
	shopPatience = 10 * time.Minute
)

// shopConfig is a case of [BenchmarkSharedRows].
type shopConfig struct {
	name                         string
	instances, concurrency, pool int
	sortsWrites                  bool
	hasSecondHandler             bool
}

var shopConfigs = []shopConfig{
	{name: "one-without", instances: 1, pool: 20},
	{name: "one-with", instances: 1, pool: 20, concurrency: 16},
	{name: "one-sorted", instances: 1, pool: 20, concurrency: 16, sortsWrites: true},
	{name: "two-without", instances: 2, pool: 20},
	{name: "two-with", instances: 2, pool: 20, concurrency: 16},
	{name: "two-sorted", instances: 2, pool: 20, concurrency: 16, sortsWrites: true},
	{name: "three-without", instances: 3, pool: 20},
	{name: "three-with", instances: 3, pool: 20, concurrency: 16},
	{name: "three-sorted", instances: 3, pool: 20, concurrency: 16, sortsWrites: true},
	{name: "second-handler", instances: 1, pool: 4, concurrency: 16, hasSecondHandler: true},
}

// BenchmarkSharedRows runs the README's set-up under Timeout(30s), on orders that update the same products and therefore
// deadlock. A dead letter or a wrong stock fails the run. Select one case with, for example,
// -bench 'SharedRows/postgres/one-with$'. It reports medians:
//
//	s              from publishing the orders to their last commit
//	deadlocks      attempts that ended in a deadlock
//	second-events  events that the second handler committed meanwhile, one at a time
//	s-second       the longest time from publishing one of those to its commit
func BenchmarkSharedRows(b *testing.B) {
	on := func(name string, driver testdb.Driver) {
		b.Run(name, func(b *testing.B) {
			for _, config := range shopConfigs {
				b.Run(config.name, func(b *testing.B) { measureShop(b, driver, config) })
			}
		})
	}
	on("postgres", testdb.PGX)
	on("mariadb", testdb.MySQLParseTime)
}

func measureShop(b *testing.B, driver testdb.Driver, config shopConfig) {
	b.ReportMetric(0, "ns/op")
	results := map[string][]float64{}
	for range rounds(b) {
		for unit, value := range newShop(b, driver, config).run(baskets(scaled(b, sharedOrders))) {
			results[unit] = append(results[unit], value)
		}
	}
	b.Log("rounds:", results)
	for unit, values := range results {
		b.ReportMetric(median(values), unit)
	}
}

// basket has the product of each line of an order.
type basket []int

// baskets returns the same orders in every run. They have about 22 lines on average, and some products are popular.
func baskets(orders int) []basket {
	random := rand.New(rand.NewSource(1))
	popularity := rand.NewZipf(random, 1.01, 60, products-1)
	all := make([]basket, orders)
	for i := range all {
		for range 1 + int(21*random.ExpFloat64()) {
			all[i] = append(all[i], int(popularity.Uint64()))
		}
	}
	return all
}

// shop is one run, on new tables and topics. Its instances run in the benchmark's process, each with its own pool, store
// and Kafka clients.
type shop struct {
	shopConfig
	b         *testing.B
	database  *testdb.Database
	log       *logs.Recorder
	orders    *feed
	second    *feed // Its baskets are empty, so its handler writes no shared row.
	deadlocks atomic.Int64
}

// feed is a topic with its handler's progress.
type feed struct {
	*topic
	published  int64
	committed  atomic.Int64
	lastCommit atomic.Pointer[time.Time]
	hasWorked  []atomic.Bool // by instance
}

func (f *feed) isDone() bool { return f.committed.Load() >= f.published }

func newShop(b *testing.B, driver testdb.Driver, config shopConfig) *shop {
	newFeed := func() *feed {
		return &feed{topic: newKafkaTopic(b, defaultShards), hasWorked: make([]atomic.Bool, config.instances)}
	}
	s := &shop{shopConfig: config, b: b, database: testdb.Create(b, driver), log: logs.NewRecorder(), orders: newFeed()}
	if config.hasSecondHandler {
		s.second = newFeed()
	}
	return s
}

func (s *shop) feeds() []*feed {
	if s.hasSecondHandler {
		return []*feed{s.orders, s.second}
	}
	return []*feed{s.orders}
}

// run returns its results by unit.
func (s *shop) run(orders []basket) map[string]float64 {
	db := s.database.Open(s.b)
	testdb.Exec(s.b, db, "CREATE TABLE orders (id varchar(40) PRIMARY KEY)")
	testdb.Exec(s.b, db, "CREATE TABLE stock (product int PRIMARY KEY, sold int NOT NULL)")
	testdb.Exec(s.b, db, "INSERT INTO stock SELECT i - 1, 0 FROM "+testdb.Numbers(products))
	for instance := range s.instances {
		defer s.start(instance)()
	}
	for _, f := range s.feeds() {
		s.awaitAssignment(f)
	}

	results := map[string]float64{}
	if s.hasSecondHandler {
		results["second-events"], results["s-second"] = 0, 0
	}
	began := s.send(s.orders, orders...)
	for s.hasSecondHandler && s.isBusy(s.orders, began) {
		delay := s.await(s.second, s.send(s.second, basket{}))
		results["s-second"] = max(results["s-second"], delay.Seconds())
		if !s.orders.isDone() {
			results["second-events"]++
		}
	}
	results["s"] = s.await(s.orders, began).Seconds()
	results["deadlocks"], results["dead-letters"] = float64(s.deadlocks.Load()), float64(s.deadLetters())
	s.checkStock(db, orders)
	return results
}

func (s *shop) start(instance int) (stop func()) {
	b, address, logger := s.b, s.orders.address, middleware.Logger(s.log)
	entity, version := ordering.FromMetadata("entity"), ordering.VersionFromMetadata("version")
	db := s.database.Open(b)
	db.SetMaxOpenConns(s.pool)
	db.SetMaxIdleConns(s.pool)
	store := teststore.Open(b, db)
	config := broker.Config{Group: address.Name, Key: entity}
	publisher, subscriber, err := broker.Open("kafka://"+strings.Join(address.Kafka, ","), config, s.log)
	require.NoError(b, err)

	partitioning := []middleware.PartitioningOption{logger}
	if s.concurrency > 0 {
		partitioning = append(partitioning, middleware.Concurrency(s.concurrency))
	}
	router := message.NewDefaultRouter(s.log)
	router.AddMiddleware(
		testdb.Must(middleware.NewFailureHandling(store, publisher, subscriber, address.Poison(), logger))(b),
		watermillmw.Timeout(30*time.Second),
		testdb.Must(middleware.NewPartitioning(entity, partitioning...))(b),
		testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), logger))(b),
	)
	for _, f := range s.feeds() {
		handler := router.AddConsumerHandler(f.address.Name, f.address.Name, subscriber, func(msg *message.Message) error {
			middleware.AfterCommit(msg.Context(), func() {
				f.hasWorked[instance].Store(true)
				f.lastCommit.Store(new(time.Now()))
				f.committed.Add(1)
			})
			return s.sell(msg)
		})
		handler.AddMiddleware(testdb.Must(middleware.NewStaleRejection(store, entity, version, logger))(b))
	}
	stopRouter := routers.Run(b, router)
	return func() {
		stopRouter()
		require.NoError(b, errors.Join(subscriber.Close(), publisher.Close(), db.Close()))
	}
}

func (s *shop) sell(msg *message.Message) error {
	var lines basket
	if err := json.Unmarshal(msg.Payload, &lines); err != nil {
		return err
	}
	if s.sortsWrites {
		slices.Sort(lines)
	}
	ctx, tx, bind := msg.Context(), middleware.Tx(msg.Context()), s.database.Driver.Dialect.Rebind
	for _, product := range lines {
		if _, err := tx.ExecContext(ctx, bind("UPDATE stock SET sold = sold + 1 WHERE product = ?"), product); err != nil {
			if isDeadlock(err) {
				s.deadlocks.Add(1)
			}
			return err
		}
	}
	_, err := tx.ExecContext(ctx, bind("INSERT INTO orders VALUES (?)"), msg.UUID)
	return err
}

func isDeadlock(err error) bool {
	if postgres, ok := errors.AsType[*pgconn.PgError](err); ok {
		return postgres.Code == "40P01"
	}
	return errors.Is(err, &mysql.MySQLError{Number: 1213})
}

// send publishes each basket as a new entity, and returns the time at which publishing began.
func (s *shop) send(to *feed, orders ...basket) time.Time {
	messages := make([]*message.Message, len(orders))
	for i, lines := range orders {
		id := watermill.NewUUID()
		if len(lines) > 0 { // A measured order has the same partition in every run.
			id = "order" + strconv.Itoa(i)
		}
		messages[i] = message.NewMessage(id, testdb.Must(json.Marshal(lines))(s.b))
		messages[i].Metadata = message.Metadata{"entity": id, "version": "1", ordering.PartitionKeyMetadata: id}
	}
	to.published += int64(len(orders))
	began := time.Now()
	to.publish(messages...)
	return began
}

// awaitAssignment sends empty orders until each instance has partitions. Otherwise the first instance would take the
// whole backlog before the others have joined.
func (s *shop) awaitAssignment(f *feed) {
	began := time.Now()
	for instance := range f.hasWorked {
		for !f.hasWorked[instance].Load() {
			s.send(f, make([]basket, 8*defaultShards)...)
			s.await(f, began)
			time.Sleep(warmUp)
		}
	}
}

// await returns the time from began until the last of the feed's messages was committed.
func (s *shop) await(f *feed, began time.Time) time.Duration {
	for s.isBusy(f, began) {
		time.Sleep(pollInterval)
	}
	return f.lastCommit.Load().Sub(began)
}

// isBusy reports whether the feed has messages left. It fails the run after a dead letter, or after [shopPatience].
func (s *shop) isBusy(f *feed, began time.Time) bool {
	if poisoned := s.deadLetters(); poisoned > 0 || time.Since(began) > shopPatience {
		s.b.Fatalf("after %s: %d dead letters, %d deadlocks, %d messages left",
			time.Since(began), poisoned, s.deadlocks.Load(), f.published-f.committed.Load())
	}
	return !f.isDone()
}

func (s *shop) deadLetters() int {
	return len(slices.DeleteFunc(s.log.Errors(), func(e logs.Entry) bool { return e.Msg != "Message poisoned" }))
}

func (s *shop) checkStock(db *sql.DB, orders []basket) {
	want, got := map[int]int{}, map[int]int{}
	for _, product := range slices.Concat(orders...) {
		want[product]++
	}
	rows := testdb.Must(db.QueryContext(s.b.Context(), "SELECT product, sold FROM stock WHERE sold <> 0"))(s.b)
	defer rows.Close()
	for rows.Next() {
		var product, sold int
		require.NoError(s.b, rows.Scan(&product, &sold))
		got[product] = sold
	}
	require.NoError(s.b, rows.Err())
	require.Equal(s.b, want, got, "units sold, by product")
}
