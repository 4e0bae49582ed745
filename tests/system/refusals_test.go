package system_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/stores"
)

// Three instances of a shop answer every error of their repository with a refusal. Their orders deadlock, and faults
// strike while handlers are in the repository. Only the orders that are sold out may be refused.
func TestNoHealthyOrderIsRefusedOnJoinPool(t *testing.T) {
	t.Parallel()
	seed, duration := env.Seed(t, "CHAOS_SEED"), time.Duration(env.Number(t, "SHOP_MINUTES", 0))*time.Minute
	for i, name := range []services.Name{services.Kafka, services.AMQP4} {
		t.Run(string(name), func(t *testing.T) {
			t.Parallel()
			s := newShopTrial(t, brokers.Broker{Name: name, Value: services.Value(t, name)})
			random, end := rand.New(rand.NewPCG(seed, uint64(i))), time.Now().Add(duration)
			stopTraffic := s.startTraffic()
			s.await("deadlock", func() bool { return s.refusalsAfter(deadlockCode) > 0 })
			for _, fault := range s.basicFaults() {
				s.inject(fault)
			}
			for faults := append(s.basicFaults(), s.slowFaults()...); time.Now().Before(end); {
				time.Sleep(time.Duration(random.Int64N(int64(15 * time.Second))))
				s.inject(faults[random.IntN(len(faults))])
			}
			s.audit(stopTraffic())
		})
	}
}

// shopInstances is how many run at once. The first reaches PostgreSQL directly, and the others through PgBouncer.
const shopInstances = 3

type shopTrial struct {
	*testing.T
	db             *sql.DB
	server, pooler *services.Instance
	proxies        []*proxy.Proxy
	settings       [shopInstances]shopSettings
	processes      [shopInstances]*child.Process
	faults         map[string]int // how often each has struck
	victims        int            // instances that have been chosen so far

	mu        sync.Mutex // guards what follows
	addresses [shopInstances]string
	refusals  map[string]int // of attempts, by their error
}

func newShopTrial(t *testing.T, broker brokers.Broker) *shopTrial {
	s := &shopTrial{T: t, server: services.NewInstance(t, services.Postgres), faults: map[string]int{}, refusals: map[string]int{}}
	database := &testdb.Database{Driver: testdb.PGX, DSN: s.server.Value()}
	s.db = database.Open(t)
	testdb.Exec(t, s.db, shopTables)
	testdb.Exec(t, s.db, "ALTER DATABASE postgres SET deadlock_timeout = '20ms'")
	s.pooler = services.NewInstance(t, services.PgBouncer, s.server)
	throughProxy := func(dsn string) string {
		return (&testdb.Database{Driver: testdb.PGX, DSN: dsn + "&pool_max_conns=10"}).Through(t, func(upstream string) string {
			s.proxies = append(s.proxies, proxy.New(t, upstream))
			return s.proxies[len(s.proxies)-1].Address
		}).DSN
	}
	direct := shopSettings{DSN: throughProxy(s.server.Value()), BrokerURL: broker.Value, Prefix: "shop-" + watermill.NewShortUUID()}
	if broker.Name == services.Kafka {
		direct.BrokerURL = "kafka://" + broker.Value
	}
	pooled := direct
	pooled.DSN = throughProxy(stores.ForPooler(stores.Pool, s.pooler.Value()))
	s.settings = [shopInstances]shopSettings{direct, pooled, pooled}

	t.Cleanup(func() {
		for i := range s.processes {
			s.end(i, (*child.Process).Kill)
		}
		orders, decisions, poison := direct.topics()
		for _, topic := range []string{orders, decisions, poison} {
			broker.Drop(t, topic, direct.Prefix)
		}
	})
	for i := range s.processes {
		s.start(i)
	}
	return s
}

func (s *shopTrial) start(i int) {
	s.processes[i] = child.Spawn(s.T, struct{ Shop shopSettings }{s.settings[i]}, func(line string) {
		s.mu.Lock()
		defer s.mu.Unlock()
		if address, ok := strings.CutPrefix(line, servesAt); ok {
			s.addresses[i] = address
		} else if cause, ok := strings.CutPrefix(line, refuses); ok {
			s.refusals[port.ReplaceAllString(cause, "")]++
		}
	})
	s.processes[i].Await("address", func(line string) bool { return strings.HasPrefix(line, servesAt) })
}

var (
	port = regexp.MustCompile(`127\.0\.0\.1:\d+`)

	// mistake matches a dead letter, a data race, and the warnings about a handler's code.
	mistake = regexp.MustCompile(`.*(Message poisoned|DATA RACE|Check the set-up.*("the handler |swallowed)).*`)
)

// end ends an instance, and reads its log.
func (s *shopTrial) end(i int, how func(*child.Process)) {
	p := s.processes[i]
	if p == nil {
		return
	}
	s.processes[i] = nil
	s.mu.Lock()
	s.addresses[i] = "" // Another program may get its port.
	s.mu.Unlock()
	how(p)
	assert.Empty(s, mistake.FindAllString(p.Stderr(), 5), "log of instance %d", i)
	if log := strings.Split(p.Stderr(), "\n"); s.Failed() {
		s.Logf("instance %d, end of its log:\n%s", i, strings.Join(log[max(0, len(log)-20):], "\n"))
	}
}

// refusalsAfter counts the attempts that have answered an error that contains text.
func (s *shopTrial) refusalsAfter(text string) (attempts int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for cause, n := range s.refusals {
		if strings.Contains(cause, text) {
			attempts += n
		}
	}
	return attempts
}

func (s *shopTrial) await(what string, condition func() bool) {
	s.Helper()
	for deadline := time.Now().Add(hangs); !condition(); time.Sleep(50 * time.Millisecond) {
		require.True(s, time.Now().Before(deadline), "no %s", what)
	}
}

// number returns the result of a query, or -1 while the database is unavailable.
func (s *shopTrial) number(query string) (n int) {
	if err := s.db.QueryRowContext(s.Context(), query).Scan(&n); err != nil {
		return -1
	}
	return n
}

// startTraffic places a burst of orders each second. Stop returns their number, when all have been placed.
func (s *shopTrial) startTraffic() (stop func() orderNumber) {
	const burst = 6
	placing, cancel := context.WithCancel(s.Context())
	placed := make(chan orderNumber, 1)
	go func() {
		var next orderNumber
		for isOver := false; !isOver; isOver = !async.Pause(placing, time.Second) {
			var requests sync.WaitGroup
			for range burst {
				order := next
				requests.Go(func() { s.place(order) })
				if order.isSentTwice() {
					requests.Go(func() { s.place(order) })
				}
				next++
			}
			requests.Wait()
		}
		placed <- next
	}()
	stop = sync.OnceValue(func() orderNumber { cancel(); return <-placed })
	s.Cleanup(func() { stop() })
	return stop
}

// place asks the instances in turn, until one confirms the order or the test has ended.
func (s *shopTrial) place(order orderNumber) {
	client := &http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	isConfirmedAt := func(address string) bool {
		response, err := client.Post(fmt.Sprint("http://", address, "/", order), "", nil)
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	}
	for i := int(order); ; i++ {
		s.mu.Lock()
		address := s.addresses[i%shopInstances]
		s.mu.Unlock()
		if address != "" && isConfirmedAt(address) || !async.Pause(s.Context(), 200*time.Millisecond) {
			return
		}
	}
}

// shopFault begins while handlers wait for the products' rows. It may call release to let them go on before it ends.
type shopFault struct {
	name   string
	strike func(release func())
}

// inject makes sure that the fault meets a handler in its repository.
func (s *shopTrial) inject(fault shopFault) {
	var tx *sql.Tx
	var session int
	s.await("lock on the products", func() bool { // It can lose a deadlock, or get a connection that an outage has ended.
		var err error
		if tx, err = s.db.BeginTx(s.Context(), nil); err != nil {
			return false
		}
		err = tx.QueryRowContext(s.Context(), "SELECT MAX(pg_backend_pid()) FROM (SELECT FROM stock FOR UPDATE) s").Scan(&session)
		if err != nil {
			_ = tx.Rollback()
		}
		return err == nil
	})
	release := func() { _ = tx.Rollback() }
	defer release()
	s.await("handler that waits for a product", func() bool {
		return s.number(fmt.Sprintf("SELECT COUNT(*) FROM pg_stat_activity WHERE %d = ANY (pg_blocking_pids(pid))", session)) > 0
	})
	s.faults[fault.name]++
	fault.strike(release)
}

// basicFaults end with the restart of PgBouncer, which would otherwise wait 15 s after the outage before it reconnects.
func (s *shopTrial) basicFaults() []shopFault {
	return []shopFault{
		{"cut connections", func(func()) { s.eachProxy((*proxy.Proxy).Cut) }},
		{"lost reply to a commit", s.loseReplyToCommit},
		{"killed instance", func(func()) { s.replace((*child.Process).Kill) }},
		{"killed database", func(func()) { s.outage(s.server.Kill(), time.Second) }},
		{"killed PgBouncer", func(func()) { require.NoError(s, errors.Join(s.pooler.Kill(), s.pooler.Start(s.Context()))) }},
	}
}

func (s *shopTrial) slowFaults() []shopFault {
	return []shopFault{
		{"outage that outlasts the retries", func(func()) { s.outage(s.server.Stop(s.Context()), 25*time.Second) }},
		{"deploy that cancels handlers", func(func()) { s.replace((*child.Process).Terminate) }},
		{"terminated sessions", func(func()) {
			s.number("SELECT COUNT(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock'")
		}},
		{"frozen instance", func(release func()) {
			victim := s.processes[s.nextVictim()]
			victim.Stop()
			release()
			time.Sleep(8 * time.Second)
			victim.Continue()
		}},
	}
}

func (s *shopTrial) eachProxy(do func(*proxy.Proxy)) {
	for _, p := range s.proxies {
		do(p)
	}
}

func (s *shopTrial) nextVictim() int {
	s.victims++
	return s.victims % shopInstances
}

func (s *shopTrial) replace(how func(*child.Process)) {
	victim := s.nextVictim()
	s.end(victim, how)
	s.start(victim)
}

// outage starts the database again, some time after it has been stopped with the given error.
func (s *shopTrial) outage(errOfStop error, duration time.Duration) {
	require.NoError(s, errOfStop)
	time.Sleep(duration)
	require.NoError(s, s.server.Start(s.Context()))
}

var commitStatement = regexp.MustCompile(`(?i)commit\x00`)

func (s *shopTrial) loseReplyToCommit(release func()) {
	var isLost atomic.Bool
	s.eachProxy(func(p *proxy.Proxy) {
		p.FilterRequests(func(data []byte) bool {
			if commitStatement.Match(data) && isLost.CompareAndSwap(false, true) {
				p.LoseAnswers(true)
			}
			return true
		})
	})
	release()
	s.await("commit", isLost.Load)
	time.Sleep(200 * time.Millisecond)
	s.eachProxy(func(p *proxy.Proxy) {
		p.FilterRequests(nil)
		p.LoseAnswers(false)
	})
}

// audit waits until the orders below placed are decided, and compares all tables with what their numbers predict.
func (s *shopTrial) audit(placed orderNumber) {
	var requests, reservations, decisions []string
	for order := range placed {
		switch {
		case order.isAbandoned():
			continue
		case order.isSoldOut():
			decisions = append(decisions, fmt.Sprint(order, " ", errSoldOut))
		default:
			decisions = append(decisions, fmt.Sprint(order, " "))
			for _, product := range order.products() {
				reservations = append(reservations, fmt.Sprint(order, " ", product))
			}
		}
		if order.isPlacedInTx() {
			requests = append(requests, strconv.Itoa(int(order)))
		}
	}
	s.await("decision on each order", func() bool {
		return s.number("SELECT COUNT(DISTINCT order_id) FROM decisions") >= len(decisions) &&
			s.number("SELECT COUNT(*) FROM output_messages") == 0
	})
	for i := range s.processes { // Handlers that are running may still add a duplicate.
		s.end(i, (*child.Process).Terminate)
	}
	s.wantRows(decisions, "SELECT order_id || ' ' || refusal FROM decisions")
	s.wantRows(reservations, "SELECT order_id || ' ' || product FROM reservations")
	s.wantRows(requests, "SELECT order_id FROM requests")
	s.wantRows(nil, "SELECT product FROM stock WHERE sold <> (SELECT COUNT(*) FROM reservations WHERE product = stock.product)")

	deadlocks := s.refusalsAfter(deadlockCode)
	afterFaults := s.refusalsAfter("") - deadlocks - s.refusalsAfter(errSoldOut.Error())
	s.Logf("%d orders; attempts refused %d after a deadlock, and %d after a fault; faults: %v", placed, deadlocks, afterFaults, s.faults)
	for _, cause := range slices.Sorted(maps.Keys(s.refusals)) {
		s.Logf("%6d attempts refused after %s", s.refusals[cause], cause)
	}
	require.Positive(s, afterFaults, "no handler has met a lost connection")
}

// wantRows requires that a query selects each of the rows once, and no other.
func (s *shopTrial) wantRows(want []string, query string) {
	s.Helper()
	surplus := map[string]int{}
	for _, row := range want {
		surplus[row]--
	}
	rows := check(s.db.QueryContext(s.Context(), query))(s)
	defer rows.Close()
	for rows.Next() {
		var row string
		require.NoError(s, rows.Scan(&row))
		surplus[row]++
	}
	require.NoError(s, rows.Err())
	maps.DeleteFunc(surplus, func(_ string, n int) bool { return n == 0 })
	assert.Empty(s, surplus, "rows too many (positive) or too few (negative) in %s", query)
}
