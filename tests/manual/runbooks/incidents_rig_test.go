package runbooks_test

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// site is a topic with its producer, and a database that services share.
type site struct {
	*testing.T
	poisoned  string // the command's path
	url       string
	topic     string
	publisher message.Publisher
	database  *testdb.Database
	db        *sql.DB
}

func newSite(t *testing.T, brokerName, poisoned string) *site {
	t.Helper()
	s := newSiteOn(t, brokerName, testdb.Create(t, testdb.PGX))
	s.poisoned = poisoned
	return s
}

func newSiteOn(t *testing.T, brokerName string, database *testdb.Database) *site {
	t.Helper()
	s := &site{T: t, topic: "incident-" + watermill.NewShortUUID(), database: database}
	if brokerName == "kafka" {
		s.url = "kafka://" + services.Value(t, services.Kafka)
	} else {
		s.url = services.Value(t, services.AMQP4)
	}
	s.db = s.database.Open(t)
	return s
}

// addService creates a service's consumer group, and the table of its effects.
func (s *site) addService(name, table string) deployment {
	s.Helper()
	d := deployment{
		BrokerURL: s.url, Topic: s.topic, Group: s.topic + "-" + name,
		DSN: s.database.DSN, Handler: name + "-orders", Table: table,
	}
	testdb.Exec(s, s.db, "CREATE TABLE "+table+" (event_id text, entity text, number int, turn serial)")
	topics := map[string][]string{s.topic: {d.Group}}
	publisher, _, err := broker.Open(s.url, broker.Config{Shards: shards, Key: app.Entity, Topics: topics}, nil)
	require.NoError(s, err)
	s.publisher = publisher
	s.Cleanup(func() {
		assert.NoError(s, publisher.Close())
		s.drop(s.topic, d.Group)
		s.drop(d.poisonTopic(), d.Group)
	})
	return d
}

func (s *site) drop(topic, group string) {
	addresses, isKafka := strings.CutPrefix(s.url, "kafka://")
	if !isKafka {
		rabbitmq.Drop(s, s.url, topic, shards, group)
		return
	}
	admin := testdb.Must(sarama.NewClusterAdmin(strings.Split(addresses, ","), nil))(s)
	_ = admin.DeleteTopic(topic) // Another service's clean-up may have deleted it.
	assert.NoError(s, admin.Close())
}

// publish sends the events with these numbers for every order.
func (s *site) publish(numbers ...int) {
	s.Helper()
	var events []*message.Message
	for _, number := range numbers {
		for i := range orders {
			events = append(events, app.Event(fmt.Sprint("order-", i), number))
		}
	}
	require.NoError(s, s.publisher.Publish(s.topic, events...))
}

// awaitEffects waits until the service has applied count events, and checks that it has applied none twice.
func (s *site) awaitEffects(d deployment, count int) {
	s.Helper()
	testdb.Await(s, s.db, count, "SELECT COUNT(DISTINCT event_id) FROM "+d.Table)
	testdb.Want(s, s.db, count, "SELECT COUNT(*) FROM "+d.Table)
}

func (s *site) wantInOrder(d deployment) {
	s.Helper()
	testdb.Want(s, s.db, 0, fmt.Sprintf(
		"SELECT COUNT(*) FROM %[1]s a JOIN %[1]s b USING (entity) WHERE a.turn < b.turn AND a.number > b.number", d.Table))
}

// deadLetters returns their event ids.
func (s *site) deadLetters(d deployment) (ids []string) {
	s.Helper()
	config := broker.Config{Group: d.Group, Shards: shards}
	queue := testdb.Must(broker.NewPoisonQueue(s.url, config, d.poisonTopic(), broker.PoisonOptions{}))(s)
	for letter, err := range queue.List(s.Context(), nil) {
		require.NoError(s, err)
		ids = append(ids, letter.Message.Metadata.Get("event_id"))
	}
	return ids
}

// printed returns the first match of pattern in the manual's page.
func (s *site) printed(pattern string) string {
	s.Helper()
	match := regexp.MustCompile(pattern).FindString(manual.Read(s.T, "../../../docs/operations/incidents.md"))
	require.NotEmpty(s, match, "incidents.md has no %s", pattern)
	return match
}

// repair runs a command line of poisoned, and confirms it.
func (s *site) repair(d deployment, command string) {
	s.Helper()
	cmd := exec.CommandContext(s.Context(), s.poisoned, append(strings.Fields(command)[1:], "--yes")...)
	cmd.Env = append(cmd.Environ(), "BROKER_URL="+s.url, "POISONED_TOPIC="+d.poisonTopic(), "POISONED_GROUP="+d.Group)
	out, err := cmd.CombinedOutput()
	require.NoError(s, err, "%s: %s", command, out)
}

// instance is a running deployment.
type instance struct {
	*child.Process
	t   *testing.T
	url string
}

func (s *site) deploy(d deployment) *instance {
	s.Helper()
	i := &instance{t: s.T, Process: child.Spawn(s.T, settings{Deployment: testdb.Must(json.Marshal(d))(s)})}
	s.Cleanup(func() {
		if i.Kill(); s.Failed() {
			log := i.Stderr()
			s.Log(log[max(0, len(log)-3000):])
		}
	})
	i.Await("its address", func(line string) bool { i.url = line; return true })
	return i
}

func (i *instance) get(path string) (string, error) {
	response, err := http.Get(i.url + path)
	if err != nil {
		return "", err
	}
	page, err := io.ReadAll(response.Body)
	return string(page), errors.Join(err, response.Body.Close())
}

// applied returns the number of events that have taken effect in this instance.
func (i *instance) applied() int { return len(i.Lines()) - 1 }

// isAboveZero evaluates a Prometheus selector with one label.
func (i *instance) isAboveZero(selector string) bool {
	i.t.Helper()
	pattern := strings.NewReplacer("{", `\{.*`, "}", `.*\} [1-9]`).Replace(selector)
	return regexp.MustCompile(pattern).MatchString(testdb.Must(i.get("/metrics"))(i.t))
}

func (i *instance) awaitAboveZero(selector string) {
	i.t.Helper()
	app.Await(i.t, selector, func() bool { return i.isAboveZero(selector) })
}

// awaitCrash returns the instance's log.
func (i *instance) awaitCrash() string {
	i.t.Helper()
	app.Await(i.t, "the crash", func() bool { _, err := i.get("/metrics"); return err != nil })
	i.Kill()
	require.Contains(i.t, i.Stderr(), "panic: no such line item")
	return i.Stderr()
}
