package behaviour_test

import (
	"cmp"
	"crypto/rand"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	amqp "github.com/rabbitmq/amqp091-go"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// source is the program's code, which is the same for each version of the library.
type source struct {
	declarations map[string][]string // by the name of their excerpt
	files        map[string]string
}

func readSource(t *testing.T) source {
	s := source{
		declarations: map[string][]string{},
		files:        map[string]string{"../compat/behaviour/scenario/scenario.go": manual.Read(t, "scenario/scenario.go")},
	}
	for _, path := range must(filepath.Glob("testdata/program/*.go"))(t) {
		s.files[filepath.Base(path)] = manual.Read(t, path)
	}
	roots := map[baseline.Release]string{}
	for release, excerpts := range excerpts {
		roots[release] = release.SharedCheckout(t)
		for _, excerpt := range excerpts {
			s.declarations[excerpt.Name] = excerpt.Source(t, roots[release])
		}
	}
	// Users have copies of this recipe.
	for _, name := range []string{"poisonqueue/poisonqueue.go", "poisonqueue/rabbitmq.go", "poisonqueue/kafka.go"} {
		s.files[name] = manual.Read(t, filepath.Join(roots[baseline.Commit31e430e], "examples", name))
	}
	return s
}

type program struct{ name, root, binary string }

// checkout stands for the code under test.
const checkout baseline.Release = ""

func rootOf(t *testing.T, release baseline.Release) string {
	if release == checkout {
		return baseline.CurrentRoot(t)
	}
	return release.SharedCheckout(t)
}

func (s source) build(t *testing.T, release baseline.Release) program {
	p := program{name: cmp.Or(string(release), "the checkout"), root: rootOf(t, release)}
	var declarations []string
	for name, code := range s.declarations {
		if existsIn(release, name) {
			declarations = append(declarations, code...)
		}
	}
	p.binary = manual.Build(t, p.root, declarations, s.files)
	return p
}

type servers struct {
	rabbitURL, kafkaURL string
	kafka               sarama.ClusterAdmin
}

func connect(t *testing.T) *servers {
	services.Value(t, services.Postgres)
	kafka := services.Value(t, services.Kafka)
	s := &servers{rabbitURL: services.Value(t, services.AMQP4), kafkaURL: "kafka://" + kafka}
	s.kafka = must(sarama.NewClusterAdmin(strings.Split(kafka, ","), nil))(t)
	t.Cleanup(func() { _ = s.kafka.Close() })
	return s
}

// start runs a case with a new schema and new topics. It needs its own process too, because the library has global state.
func (s *servers) start(t *testing.T, p program, c scenario.Case, timeout time.Duration) (awaitOutcome func() string) {
	database := testdb.Create(t, testdb.PGX)
	job := scenario.Job{
		Case: c, Steps: stepsOf(c.SetUp), Timeout: timeout,
		BrokerURL: s.rabbitURL, Topic: "orders-" + rand.Text()[:12], DSN: database.DSN, ServiceDSN: database.DSN,
	}
	if c.Broker.IsKafka() {
		job.BrokerURL = s.kafkaURL
	}
	if c.Handler.LosesDatabase() {
		job.ServiceDSN = database.Through(t, func(upstream string) string {
			way := proxy.New(t, upstream)
			job.Switch = serveSwitch(t, way, c.Handler)
			return way.Address
		}).DSN
	}
	process := child.SpawnBinary(t, p.binary, job)
	t.Cleanup(func() {
		if process.Kill(); t.Failed() {
			log := process.Stderr()
			t.Logf("the end of the log of %s:\n%s", p.name, log[max(0, len(log)-1000):])
		}
		s.deleteTopics(t, job)
	})
	return func() (outcome string) {
		process.Await("the outcome on "+p.name, func(line string) (found bool) {
			outcome, found = strings.CutPrefix(line, scenario.Report)
			return found
		})
		return outcome
	}
}

// serveSwitch lets the program begin and end its outage.
func serveSwitch(t *testing.T, way *proxy.Proxy, fault scenario.Handler) (url string) {
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
		switch isOff := request.URL.Path == "/off"; {
		case fault == scenario.Outage:
			way.Refuse(isOff)
		case isOff:
			way.Silence()
		default:
			way.Release()
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// deleteTopics ignores errors, because no case has every topic and queue.
func (s *servers) deleteTopics(t *testing.T, job scenario.Job) {
	suffixes := []string{"", scenario.Poison, scenario.Rejected, scenario.Outputs, scenario.Earlier}
	if job.Broker.IsKafka() {
		for _, suffix := range suffixes {
			_ = s.kafka.DeleteTopic(job.Topic + suffix)
		}
		return
	}
	if job.Broker == scenario.OpenShards {
		rabbitmq.Drop(t, s.rabbitURL, job.Topic, 1, scenario.Group)
		rabbitmq.Drop(t, s.rabbitURL, job.Topic+scenario.Poison, 1, scenario.Group)
	}
	conn := must(amqp.Dial(s.rabbitURL))(t)
	defer func() { _ = conn.Close() }()
	channel := must(conn.Channel())(t)
	for _, suffix := range suffixes {
		topic := job.Topic + suffix
		_, _ = channel.QueueDelete(topic, false, false, false)
		_, _ = channel.QueueDelete(topic+"_"+scenario.Group, false, false, false)
		_ = channel.ExchangeDelete(topic, false, false)
	}
}

func must[V any](value V, err error) func(testing.TB) V { return testdb.Must(value, err) }
