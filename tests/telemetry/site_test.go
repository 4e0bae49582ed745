package telemetry_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

const (
	problemMetric = "idempotent_subscription_problem"
	shareMetric   = "idempotent_subscription_share"
)

func TestMain(m *testing.M) {
	child.Main(stock.RunChild)
	m.Run()
}

// server is a broker, or a cluster of them.
type server struct {
	url        string
	management string               // of RabbitMQ
	nodes      []*services.Instance // if they are the test's own
	fake       *kfake.Cluster       // if it is simulated
}

func (s server) isKafka() bool { return s.management == "" }

func sharedRabbitMQ(t *testing.T) server {
	t.Helper()
	return server{url: services.Value(t, services.AMQP4), management: need.Variable(t, "TEST_AMQP4_MANAGEMENT_URL")}
}

func sharedKafka(t *testing.T) server {
	t.Helper()
	return server{url: "kafka://" + services.Value(t, services.Kafka)}
}

func ownServer(nodes ...*services.Instance) server {
	var addresses []string
	for _, node := range nodes {
		addresses = append(addresses, node.Addr())
	}
	first, hosts := nodes[0], strings.Join(addresses, ",")
	if first.Name().Server() != services.AMQP4 {
		return server{url: "kafka://" + hosts, nodes: nodes}
	}
	return server{url: strings.Replace(first.Value(), first.Addr(), hosts, 1), management: first.Variables()[1].Value, nodes: nodes}
}

// site is a deployment of package stock, with its producer. Its name is that of its topic, its job in Prometheus, and its
// virtual host on RabbitMQ.
type site struct {
	*testing.T
	server
	name       string
	namespace  string         // in Prometheus. If it is not empty, the virtual host's name ends with it.
	settings   stock.Settings // of the instances that start next
	db         *sql.DB
	toDatabase *proxy.Proxy
	monitor    *monitor // If it is nil, only the test reads the metrics.
	producer   *broker.Publisher
	instances  []*stock.Instance          // the oldest first
	clusters   map[*stock.Instance]string // the label in Prometheus, for the instances that have one

	order       atomic.Pointer[stock.Order] // of the traffic
	stopTraffic func()

	mu        sync.Mutex // guards what follows
	errors    []string   // of all instances
	confirmed []string   // the events that must take effect
}

// newSite creates the site's topic. It starts no instance.
func newSite(t *testing.T, on server, settings stock.Settings, m *monitor) *site {
	t.Helper()
	return newSiteIn(t, "", newSiteName(), on, settings, m)
}

func newSiteName() string { return "orders-" + strings.ToLower(rand.Text()[:10]) }

// newSiteIn is [newSite] for a namespace. On RabbitMQ, sites in different namespaces can have the same name.
func newSiteIn(t *testing.T, namespace, name string, on server, settings stock.Settings, m *monitor) *site {
	t.Helper()
	opening.Lock()
	defer opening.Unlock()
	s := &site{T: t, server: on, name: name, namespace: namespace, settings: settings, monitor: m}
	s.clusters = map[*stock.Instance]string{}
	s.order.Store(new(stock.Order))
	t.Cleanup(func() { t.Logf("errors of %s:%s", s.name, summarize(s.loggedErrors())) })
	database := newStockDatabase(t)
	s.db = database.Open(t)
	s.settings.DSN = database.Through(t, func(upstream string) string {
		s.toDatabase = proxy.New(t, upstream)
		return s.toDatabase.Address
	}).DSN
	s.settings.Topic, s.settings.Group = s.name, s.name+"-stock"
	if s.isKafka() {
		admin := s.kafkaClient()
		t.Cleanup(func() { deleteTopics(admin, s.name, s.settings.PoisonTopic()) })
	} else {
		virtualHost := name + namespace
		s.url = strings.TrimSuffix(s.url, "/") + "/" + virtualHost
		s.manage(http.MethodPut, "vhosts/"+virtualHost, noBody)
		t.Cleanup(func() { s.manage(http.MethodDelete, "vhosts/"+virtualHost, noBody) })
	}
	s.settings.URL = s.url

	config := s.settings.Config()
	config.Topics = map[string][]string{s.name: {s.settings.Group}}
	s.await("the topic", 2*patience, func() bool { // An overloaded RabbitMQ gives up new quorum queues.
		var err error
		if s.producer, _, err = broker.Open(s.url, config, nil); err != nil {
			t.Log(err)
		}
		return err == nil
	})
	t.Cleanup(func() { _ = s.producer.Close() })
	return s
}

func newStockDatabase(t *testing.T) *testdb.Database {
	t.Helper()
	database := testdb.Create(t, testdb.PGX)
	db := database.Open(t)
	testdb.Exec(t, db, "CREATE TABLE effects (event text)")
	require.NoError(t, db.Close())
	return database
}

// run starts an instance that Prometheus does not know.
func (s *site) run(settings stock.Settings, logError func(string)) *stock.Instance {
	instance := must(stock.Start(s.Context(), settings, logError))(s)
	instance.Stop = sync.OnceValue(instance.Stop)
	s.Cleanup(func() { _ = instance.Stop() }) // Its broker may be out of reach.
	return instance
}

func (s *site) start() { s.add(s.run(s.settings, s.logError)) }

func (s *site) startIn(cluster string) {
	instance := s.run(s.settings, s.logError)
	s.clusters[instance] = cluster
	s.add(instance)
}

// spawn starts an instance in a process of its own.
func (s *site) spawn(binary string) (kill func()) {
	process := child.SpawnBinary(s.T, binary, s.settings, func(line string) {
		if !strings.HasPrefix(line, stock.Serving) {
			s.logError(line)
		}
	})
	var ending sync.Once
	kill = func() { ending.Do(process.Kill) }
	s.Cleanup(kill)
	instance := &stock.Instance{Stop: func() error { ending.Do(process.Terminate); return nil }}
	process.Await("its address", func(line string) (isServing bool) {
		instance.Address, isServing = strings.CutPrefix(line, stock.Serving)
		return isServing
	})
	s.add(instance)
	return kill
}

func (s *site) add(instance *stock.Instance) {
	s.instances = append(s.instances, instance)
	s.announce()
}

// stopOldest stops an instance after it has left the service discovery, as on Kubernetes.
func (s *site) stopOldest() {
	oldest := s.instances[0]
	s.instances = s.instances[1:]
	s.announce()
	require.NoError(s, oldest.Stop())
}

func (s *site) announce() {
	if s.monitor == nil {
		return
	}
	groups := []targetGroup{}
	for _, instance := range s.instances {
		labels := map[string]string{"job": s.name, "namespace": s.namespace, "cluster": s.clusters[instance]}
		groups = append(groups, targetGroup{Targets: []string{instance.Address}, Labels: labels})
	}
	s.monitor.discover(s.T, s.name+s.namespace, groups)
}

// behindProxy returns the proxy through which the instances that start next reach the broker.
func (s *site) behindProxy() *proxy.Proxy {
	host, open := must(url.Parse(s.url))(s).Host, proxy.New
	if s.isKafka() {
		open = proxy.NewKafka
	}
	p := open(s, host)
	s.settings.URL = strings.Replace(s.url, host, p.Address, 1)
	return p
}

func newEvent(order stock.Order) *message.Message {
	payload, _ := json.Marshal(order) //nolint:errchkjson // None of its fields can fail.
	event := message.NewMessage(watermill.NewUUID(), payload)
	event.Metadata.Set("order_id", event.UUID)
	return event
}

// publish sends events of as many entities.
func (s *site) publish(count int, order stock.Order) error {
	events := make([]*message.Message, count)
	for i := range events {
		events[i] = newEvent(order)
	}
	err := s.producer.Publish(s.name, events...)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil && order.FailsUntil.IsZero() && !order.IsInvalid {
		for _, event := range events {
			s.confirmed = append(s.confirmed, event.UUID)
		}
	}
	return err
}

// startTraffic publishes an event every two seconds.
func (s *site) startTraffic() {
	ctx, cancel := context.WithCancel(s.Context())
	var publishing sync.WaitGroup
	publishing.Go(func() {
		for ticks := time.Tick(2 * time.Second); ; {
			select {
			case <-ticks:
				_ = s.publish(1, *s.order.Load())
			case <-ctx.Done():
				return
			}
		}
	})
	s.stopTraffic = func() { cancel(); publishing.Wait() }
	s.Cleanup(s.stopTraffic)
}

// awaitEffects waits until all events that are confirmed by now have taken effect, and checks that none has done so twice.
func (s *site) awaitEffects(limit time.Duration) (events int) {
	s.Helper()
	s.mu.Lock()
	confirmed := slices.Clone(s.confirmed)
	s.mu.Unlock()
	s.await("the effects", limit, func() bool {
		return testdb.Count(s, s.db, "SELECT count(DISTINCT event) FROM effects WHERE event = ANY($1)", confirmed) == len(confirmed)
	})
	testdb.Want(s, s.db, 0, "SELECT count(*) - count(DISTINCT event) FROM effects")
	return len(confirmed)
}

// await polls more slowly as time passes, because dozens of sites wait for minutes.
func (s *site) await(what string, limit time.Duration, condition func() bool) {
	s.Helper()
	for began := time.Now(); !condition(); time.Sleep(min(100*time.Millisecond+time.Since(began)/10, 5*time.Second)) {
		require.Less(s, time.Since(began), limit, "waiting for %s", what)
	}
}

// anyLabel makes [site.gauge] add up all series of a metric.
const anyLabel = ""

// gauge adds up the series of all instances whose name and labels contain the given texts.
func (s *site) gauge(name, label string) (sum float64) {
	for _, instance := range s.instances {
		_, page := s.request(http.MethodGet, "http://"+instance.Address+"/metrics", noBody)
		for line := range strings.Lines(page) {
			if strings.HasPrefix(line, name+"{") && strings.Contains(line, label) {
				sum += must(strconv.ParseFloat(strings.TrimSpace(line[strings.LastIndexByte(line, ' '):]), 64))(s)
			}
		}
	}
	return sum
}

func (s *site) problems(reason string) float64 { return s.gauge(problemMetric, `reason="`+reason+`"`) }

func (s *site) readsAllShards() bool {
	return s.gauge(shareMetric, anyLabel) == 1 && s.problems("unready")+s.problems("stalled") == 0
}

const queryStep = 5 * time.Second

// query returns the site's series of a PromQL expression, from start until now.
func (s *site) query(expression string, start time.Time) []series {
	return s.monitor.query(s.T, s.name, expression, start, queryStep)
}

// brokerAlerts selects the alerts about subscriptions.
const brokerAlerts = `alertname=~"TopicIsNotRead|BrokerHasLostMessages|ShardsAreReadElsewhere"`

func (s *site) logError(line string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.errors = append(s.errors, line)
}

func (s *site) loggedErrors() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.errors)
}

var logTitle = regexp.MustCompile(`msg="[^"]*"`)

// summarize returns the first line of each title, and how many have that title.
func summarize(lines []string) (summary string) {
	counts := map[string]int{}
	for _, line := range lines {
		counts[logTitle.FindString(line)]++
	}
	for _, line := range lines {
		if title := logTitle.FindString(line); counts[title] > 0 {
			summary += fmt.Sprintf("\n%d × %.500s", counts[title], line)
			delete(counts, title)
		}
	}
	return summary
}

const noBody = ""

// manage calls RabbitMQ's management API.
func (s *site) manage(method, path, body string) {
	status, answer := s.request(method, s.management+"/api/"+path, body)
	assert.Less(s, status, http.StatusMultipleChoices, "%s %s: %s", method, path, answer)
}

func (s *site) request(method, address, body string) (status int, answer string) {
	request := must(http.NewRequestWithContext(context.WithoutCancel(s.Context()), method, address, strings.NewReader(body)))(s)
	request.Header.Set("Content-Type", "application/json")
	request.Close = true // RabbitMQ closes idle connections, and net/http would not repeat a DELETE.
	response := must(http.DefaultClient.Do(request))(s)
	defer response.Body.Close() //nolint:errcheck // it was read
	return response.StatusCode, string(must(io.ReadAll(response.Body))(s))
}

func (s *site) kafkaClient(options ...kgo.Opt) *kgo.Client {
	seeds := strings.Split(strings.TrimPrefix(s.url, "kafka://"), ",")
	client := must(kgo.NewClient(append(options, kgo.SeedBrokers(seeds...))...))(s)
	s.Cleanup(client.Close)
	return client
}

// deleteTopics ignores errors, because some of the topics may not exist.
func deleteTopics(admin *kgo.Client, names ...string) {
	request := kmsg.NewPtrDeleteTopicsRequest()
	for _, name := range names {
		request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &name})
	}
	_, _ = request.RequestWith(context.Background(), admin)
}
