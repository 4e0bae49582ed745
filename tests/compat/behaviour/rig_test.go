package behaviour_test

import (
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
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/upgrade"
)

// source is the program's code, as it is written for the last release.
type source struct {
	declarations []string
	files        map[string]string
}

func readSource(t *testing.T) source {
	s, root := source{files: readFiles(t, "testdata/program")}, baseline.Last.SharedCheckout(t)
	s.files["../compat/behaviour/scenario/scenario.go"] = manual.Read(t, "scenario/scenario.go")
	for _, excerpt := range excerpts {
		s.declarations = append(s.declarations, excerpt.Source(t, root)...)
	}
	return s
}

// readFiles returns the Go files of a folder by their names.
func readFiles(t *testing.T, folder string) map[string]string {
	files := map[string]string{}
	for _, path := range must(filepath.Glob(folder + "/*.go"))(t) {
		files[filepath.Base(path)] = manual.Read(t, path)
	}
	return files
}

type program struct{ name, binary string }

func (s source) buildOnRelease(t *testing.T) program {
	return program{"the release", manual.Build(t, baseline.Last.SharedCheckout(t), s.declarations, s.files)}
}

// buildOnCheckout first applies the upgrade's steps to the manual's blocks.
func (s source) buildOnCheckout(t *testing.T) program {
	var declarations []string
	for _, code := range s.declarations {
		declarations = append(declarations, upgrade.Code(code))
	}
	return program{"the checkout", manual.Build(t, baseline.CurrentRoot(t), declarations, s.files)}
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
