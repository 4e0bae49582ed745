package telemetry_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// monitor is a Prometheus that scrapes its targets, and evaluates alerts.yml, every 15 s. The jobs that it starts with
// have one target each. [monitor.discover] adds others.
type monitor struct {
	url     string
	dir     string
	targets sync.Map // an http.Handler for each job's path
}

func startMonitor(t *testing.T, jobs []string) *monitor {
	t.Helper()
	return startMonitorWith(t, must(filepath.Abs(filepath.Join(grafana, "alerts.yml")))(t), 15*time.Second, jobs)
}

// startMonitorWith is [startMonitor] with other rules, and another interval of scrapes and evaluations.
func startMonitorWith(t *testing.T, ruleFile string, interval time.Duration, jobs []string) *monitor {
	t.Helper()
	if _, err := exec.LookPath("prometheus"); err != nil {
		need.Missing(t, "prometheus", err)
	}
	dir := t.TempDir()
	m := &monitor{dir: dir}
	targets := httptest.NewServer(m)
	t.Cleanup(targets.Close)
	config := fmt.Appendf(nil, "global: {scrape_interval: %s, evaluation_interval: %[1]s}\nrule_files: [%q]\nscrape_configs:\n",
		interval, ruleFile)
	config = append(config, "- {job_name: discovered, file_sd_configs: [{files: ['*.json'], refresh_interval: 15s}]}\n"...)
	for _, job := range jobs {
		config = fmt.Appendf(config, "- {job_name: %s, metrics_path: /%[1]s, static_configs: [{targets: ['%s']}]}\n",
			job, targets.Listener.Addr())
	}
	require.NoError(t, os.WriteFile(filepath.Join(dir, "prometheus.yml"), config, 0o600))

	log := must(os.Create(filepath.Join(dir, "log")))(t)
	server := exec.CommandContext(t.Context(), "prometheus",
		"--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0")
	server.Dir, server.Stderr = dir, log
	require.NoError(t, errors.Join(server.Start(), log.Close()))
	t.Cleanup(func() { _ = server.Wait() }) // The end of the test has killed it.
	address, ready := regexp.MustCompile(`127\.0\.0\.1:[1-9]\d*`), regexp.MustCompile("Server is ready")
	app.Await(t, "Prometheus", func() bool {
		logged := must(os.ReadFile(log.Name()))(t)
		m.url = "http://" + string(address.Find(logged))
		return address.Match(logged) && ready.Match(logged)
	})
	return m
}

func (m *monitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	target, _ := m.targets.LoadOrStore(r.URL.Path, http.NotFoundHandler())
	target.(http.Handler).ServeHTTP(w, r)
}

// targetGroup is an entry of Prometheus's service discovery. Prometheus drops the empty labels.
type targetGroup struct {
	Targets []string          `json:"targets"`
	Labels  map[string]string `json:"labels"`
}

// discover replaces the targets of a deployment.
func (m *monitor) discover(t *testing.T, deployment string, groups []targetGroup) {
	t.Helper()
	path := filepath.Join(m.dir, deployment)
	require.NoError(t, os.WriteFile(path, must(json.Marshal(groups))(t), 0o600))
	require.NoError(t, os.Rename(path, path+".json")) // Prometheus must not read half of it.
}

// orders is the number of a shop's entities.
const orders = 30

// shop is the service and the producer of one scenario. Its timeouts and retries are the defaults.
type shop struct {
	*deployment
	scenario
	job        string
	monitor    *monitor
	producer   *broker.Publisher
	created    int                // events
	history    []*message.Message // each order's first event
	stop       func()             // of the newest instance
	toDatabase *proxy.Proxy
}

// opening lets one shop at a time create its topics and tables. A small broker would time out if all did at once.
var opening sync.Mutex

func openShop(t *testing.T, postgres *services.Instance, job string, c scenario, m *monitor) *shop {
	opening.Lock()
	defer opening.Unlock()
	network := proxy.New(t, postgres.Addr())
	db := must(sql.Open("pgx", strings.Replace(postgres.Value(), postgres.Addr(), network.Address, 1)+"&search_path="+job))(t)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	testdb.Exec(t, db, "CREATE SCHEMA "+job)
	server := services.Kafka
	if c.onRabbitMQ {
		server = services.AMQP4
	}
	s := &shop{scenario: c, job: job, monitor: m, toDatabase: network}
	s.deployment = newDeploymentOn(t, db, server, broker.Config{Shards: 8})
	db.SetMaxIdleConns(2) // All shops share the server.

	s.config.Key = ordering.FromMetadata("routing_key") // so that an event without an entity can be published
	s.producer, _ = s.connect(nil)
	s.startInstance()
	return s
}

// sendHistory returns when Prometheus has seen an event of each order take effect.
func (s *shop) sendHistory() {
	for range orders {
		s.history = append(s.history, s.next(healthy))
	}
	s.send(s.history...)
	for began := time.Now(); len(s.query(fmt.Sprint(outcome("processed"), " == ", orders), began, step)) == 0; time.Sleep(step) {
		require.Less(s, time.Since(began), patience, "Prometheus has not seen the first events")
	}
}

func (s *shop) startInstance() {
	registry := prometheus.NewRegistry()
	reader := must(exporter.New(exporter.WithRegisterer(registry)))(s)
	report := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil)
	store, router := must(deduplicator.Open(s.Context(), s.db))(s), message.NewDefaultRouter(watermill.NopLogger{})
	publisher, subscriber := s.connect(nil)
	key, version := deduplicator.FromMetadata("event_id"), ordering.VersionFromMetadata("version")
	if s.underPlugin {
		router.AddPlugin(middleware.Deduplicate(store, key, middleware.RejectStale(orderID, version), report))
	} else {
		router.AddMiddleware(must(middleware.NewFailureHandling(store, publisher, subscriber, s.topic+".poison", report, quiet))(s))
		if s.timeout > 0 {
			router.AddMiddleware(watermillmw.Timeout(s.timeout))
		}
		dropsBackfills := middleware.Fingerprint(func(msg *message.Message) []byte { return msg.Payload })
		router.AddMiddleware(
			must(middleware.NewPartitioning(orderID, middleware.Concurrency(16), quiet))(s),
			must(middleware.NewDeduplication(store, key, dropsBackfills, report, quiet))(s),
			must(middleware.NewStaleRejection(store, orderID, version, quiet))(s))
	}
	router.AddConsumerHandler("stock", s.topic, subscriber, s.handle)
	s.stop = routers.Run(s, router)
	s.monitor.targets.Store("/"+s.job, promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
}

func (s *shop) handle(msg *message.Message) error {
	var duration time.Duration
	switch string(msg.Payload) {
	case failing:
		return errors.New("no stock")
	case waiting:
		return fmt.Errorf("%w: shipping API: 503", deduplicator.ErrUnavailable)
	case slow:
		duration = 20 * time.Second
	case hanging:
		duration = time.Hour
	}
	select {
	case <-time.After(duration):
	case <-msg.Context().Done():
	case <-s.Context().Done():
	}
	_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES ($1)", msg.UUID)
	return err
}

// next returns an event of the next order in turn, with a version above all earlier ones.
func (s *shop) next(payload string) *message.Message {
	event, order := message.NewMessage(watermill.NewUUID(), []byte(payload)), fmt.Sprint(s.created%orders)
	event.Metadata = message.Metadata{
		"event_id": event.UUID, "order_id": order, "routing_key": order, "version": fmt.Sprint(1_000_000 + s.created),
	}
	s.created++
	return event
}

// late returns a new event with a version below the stored one.
func (s *shop) late() *message.Message {
	event := s.next(healthy)
	event.Metadata.Set("version", fmt.Sprint(s.created))
	return event
}

// backfilled returns an order's first event with a new id.
func (s *shop) backfilled() *message.Message {
	first, event := s.history[s.created%orders], message.NewMessage(watermill.NewUUID(), []byte(healthy))
	s.created++
	event.Metadata = first.Copy().Metadata
	event.Metadata.Set("event_id", event.UUID)
	return event
}

func (s *shop) send(events ...*message.Message) {
	require.NoError(s, s.producer.Publish(s.topic, events...))
}

type series struct {
	Metric map[string]string
	Values []sample
}

// sample is a Unix time and a value.
type sample [2]json.Number

func (s sample) at(t testing.TB) time.Time { return time.Unix(must(s[0].Int64())(t), 0) }

// query returns this shop's series of a PromQL expression, from start until now.
func (s *shop) query(expression string, start time.Time, interval time.Duration) []series {
	return s.monitor.query(s.T, s.job, expression, start, interval)
}

func (m *monitor) query(t *testing.T, job, expression string, start time.Time, interval time.Duration) []series {
	t.Helper()
	parameters := url.Values{
		"query": {fmt.Sprintf(`(%s) and on (job) label_replace(vector(1), "job", %q, "", "")`, expression, job)},
		"start": {fmt.Sprint(start.Unix())}, "end": {fmt.Sprint(time.Now().Unix())}, "step": {interval.String()},
	}
	response := must(http.PostForm(m.url+"/api/v1/query_range", parameters))(t)
	var answer struct {
		Error string
		Data  struct{ Result []series }
	}
	require.NoError(t, errors.Join(json.NewDecoder(response.Body).Decode(&answer), response.Body.Close()))
	require.Empty(t, answer.Error, expression)
	return answer.Data.Result
}

// logSeries prints what the alerts have read, with a value for every 30 s.
func (s *shop) logSeries(began time.Time) {
	s.Logf("began at %d", began.Unix())
	const metrics = `{__name__=~"idempotent_(deliveries_.*|last_poisoned_.*|held_messages|waiting_messages|handler_paused)"}`
	for _, found := range s.query(metrics, began, 30*time.Second) {
		s.Logf("%s", must(json.Marshal(found))(s))
	}
}
