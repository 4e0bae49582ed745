//go:build unix

// Package manyhandlers_test runs whole cqrs services on broker.Subscriber.ForGroup, as processes on both brokers.
package manyhandlers_test

import (
	"context"
	"database/sql"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const (
	patience     = 5 * time.Minute // for what must happen
	pollInterval = 100 * time.Millisecond
)

var marshaler = cqrs.JSONMarshaler{GenerateName: cqrs.StructName}

// rig has a service's database and broker. The table effects gets a row for each effect, so a doubled one has two.
type rig struct {
	*testing.T
	database *testdb.Database
	db       *sql.DB
	url      string
	prefix   string // of topics and consumer groups
	group    string // owns the poison queue
}

// onBothBrokers runs test for a service whose poison queue belongs to the consumer group of the handler owner.
func onBothBrokers(t *testing.T, owner string, test func(r *rig)) {
	onBrokers(t, []string{"rabbitmq", "kafka"}, owner, test)
}

// onBrokerInTurn is onBothBrokers in the long form. The short form takes RabbitMQ for an even turn, and otherwise Kafka.
func onBrokerInTurn(t *testing.T, turn int, owner string, test func(r *rig)) {
	onBrokers(t, need.InTurn(turn, []string{"rabbitmq", "kafka"}), owner, test)
}

func onBrokers(t *testing.T, names []string, owner string, test func(r *rig)) {
	prepare := map[string]func(*rig){"rabbitmq": (*rig).useRabbitMQ, "kafka": (*rig).useKafka}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			database, prefix := testdb.Create(t, testdb.PGX), "shop-"+watermill.NewShortUUID()
			r := &rig{T: t, database: database, db: database.Open(t), prefix: prefix, group: prefix + "-" + owner}
			prepare[name](r)
			testdb.Exec(t, r.db, "CREATE TABLE effects (effect text); CREATE INDEX ON effects (effect)")
			test(r)
		})
	}
}

// useRabbitMQ creates a virtual host, whose deletion removes the queues of all groups.
func (r *rig) useRabbitMQ() {
	api := need.Variable(r, "TEST_AMQP_MANAGEMENT_URL") + "/api/vhosts/" + r.prefix
	call := func(method string) {
		request := testdb.Must(http.NewRequestWithContext(context.WithoutCancel(r.Context()), method, api, nil))(r)
		response, err := http.DefaultClient.Do(request)
		require.NoError(r, err)
		require.NoError(r, response.Body.Close())
		require.Less(r, response.StatusCode, 300, "%s of a virtual host", method)
	}
	call(http.MethodPut)
	r.Cleanup(func() { call(http.MethodDelete) })
	r.url = strings.TrimSuffix(services.Value(r, services.AMQP), "/") + "/" + r.prefix
}

func (r *rig) useKafka() {
	address := services.Value(r, services.Kafka)
	r.url = "kafka://" + address
	r.Cleanup(func() {
		admin := testdb.Must(sarama.NewClusterAdmin(strings.Split(address, ","), sarama.NewConfig()))(r)
		for _, topic := range []string{
			".commands", ".commands.PlaceOrder", ".commands.ReturnProduct", ".events", ".orders", ".unread", ".warehouse.poison",
		} {
			_ = admin.DeleteTopic(r.prefix + topic) // Not every service has each.
		}
		require.NoError(r, admin.Close())
	})
}

func (r *rig) isKafka() bool { return strings.HasPrefix(r.url, "kafka:") }

func (r *rig) openPublisher(config broker.Config) *broker.Publisher {
	publisher, _, err := broker.Open(r.url, config, nil)
	require.NoError(r, err)
	r.Cleanup(func() { assert.NoError(r, publisher.Close()) })
	return publisher
}

// build compiles the program in a folder of the checkout at root.
func build(t *testing.T, root, folder string) (binary string) {
	binary = filepath.Join(t.TempDir(), filepath.Base(folder))
	baseline.Go(t, root, "build", "-ldflags=-s", "-o", binary, "./"+folder)
	return binary
}

// requeueAll runs the command poisoned as the manual says.
func (r *rig) requeueAll(poisoned string, flags ...string) error {
	args := []string{"requeue", "--all", "--yes", "--topic", r.prefix + ".warehouse.poison", "--group", r.group}
	if r.isKafka() {
		args = append(args, "--all-groups")
	}
	cmd := exec.CommandContext(r.Context(), poisoned, append(args, flags...)...)
	cmd.Env = append(cmd.Environ(), "BROKER_URL="+r.url)
	output, err := cmd.CombinedOutput()
	r.Logf("poisoned: %s", output)
	return err
}

func (r *rig) poisonQueue() *broker.PoisonQueue {
	topic := r.prefix + ".warehouse.poison"
	return testdb.Must(broker.NewPoisonQueue(r.url, broker.Config{Group: r.group}, topic, broker.PoisonOptions{}))(r)
}

// awaitDeadLetters waits until the poison queue has the wanted dead letters, as name describes them, and fails if it has
// another. A redelivered message can have several.
func (r *rig) awaitDeadLetters(name func(*message.Message) string, want ...string) {
	r.Helper()
	queue := r.poisonQueue()
	for deadline := time.Now().Add(patience); ; time.Sleep(time.Second) {
		found := map[string]bool{}
		for letter, err := range queue.List(r.Context(), nil) {
			require.NoError(r, err)
			require.Contains(r, want, name(letter.Message), "a healthy message is poisoned: %v", letter.Message.Metadata)
			found[name(letter.Message)] = true
		}
		if len(found) == len(want) {
			return
		}
		require.True(r, time.Now().Before(deadline), "the poison queue has %v, want %q", found, want)
	}
}

// awaitNone waits until a query of one text column selects no row.
func (r *rig) awaitNone(what, query string, args ...any) {
	r.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(3 * pollInterval) {
		rows := r.sample(query, args...)
		if rows == "" {
			return
		}
		require.True(r, time.Now().Before(deadline), "%s: %s", what, rows)
	}
}

// sample returns the first rows of a query of one text column.
func (r *rig) sample(query string, args ...any) (rows string) {
	r.Helper()
	query = "SELECT coalesce(string_agg(value, ', '), '') FROM (" + query + " LIMIT 30) AS sample (value)"
	require.NoError(r, r.db.QueryRowContext(r.Context(), query, args...).Scan(&rows))
	return rows
}

func (r *rig) awaitEffects(want ...string) {
	r.Helper()
	r.awaitNone("missing effects", "SELECT unnest($1::text[]) EXCEPT SELECT effect FROM effects", want)
}

// requireOnlyEffects fails if an effect is doubled, or is not a wanted one.
func (r *rig) requireOnlyEffects(want []string) {
	r.Helper()
	require.Empty(r, r.sample("SELECT effect FROM effects EXCEPT ALL SELECT unnest($1::text[])", want), "surplus effects")
	r.Logf("%d effects exist exactly once", len(want))
}

func (r *rig) awaitEmptyOutbox() {
	r.Helper()
	r.awaitNone("outputs that are not published", "SELECT topic FROM output_messages")
}

// lockEffects blocks every handler at its insert, until the returned transaction ends.
func (r *rig) lockEffects() *sql.Tx {
	tx := testdb.Must(r.db.BeginTx(r.Context(), nil))(r)
	testdb.Must(tx.ExecContext(r.Context(), "LOCK effects IN SHARE MODE"))(r)
	return tx
}

func (r *rig) awaitBlockedInstance(running ...string) (name string) {
	const query = "SELECT application_name FROM pg_locks JOIN pg_stat_activity USING (pid) " +
		"WHERE relation = 'effects'::regclass AND NOT granted AND application_name = ANY ($1)"
	require.EventuallyWithT(r, func(c *assert.CollectT) {
		assert.NoError(c, r.db.QueryRowContext(r.Context(), query, running).Scan(&name))
	}, patience, pollInterval)
	return name
}

// checkLog fails if an instance has warned about its set-up. After any failure it prints the end of the log.
func (r *rig) checkLog(log string) {
	assert.Empty(r, regexp.MustCompile(`.*Check the set-up.*`).FindAllString(log, -1))
	if r.Failed() {
		r.Logf("the log of an instance ends with:\n%s", log[max(0, len(log)-10_000):])
	}
}

func handlerOf(letter *message.Message) string { return letter.Metadata.Get("handler_poisoned") }
