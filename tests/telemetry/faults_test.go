package telemetry_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

// sign is how a fault shows.
type sign struct {
	alert   string
	inGauge func(*site) bool
	panel   string // of the dashboard
	inPanel string // a comparison that the panel's query meets
	inLog   string
}

var (
	lost = sign{
		alert: "BrokerHasLostMessages", inGauge: func(s *site) bool { return s.problems("lost") > 0 },
		panel: "Losses at the broker", inPanel: "> 0", inLog: "Delivery or order is at risk",
	}
	stalled = sign{
		alert: "TopicIsNotRead", inGauge: func(s *site) bool { return s.problems("stalled") > 0 },
		panel: "Topics that are not read", inPanel: "> 0", inLog: "Shard is not read",
	}
	cutOff = sign{ // A Kafka client may notice first that no leader responds.
		alert: "TopicIsNotRead", inGauge: func(s *site) bool { return s.problems("unready")+s.problems("stalled") > 0 },
		panel: "Topics that are not read", inPanel: "> 0", inLog: "level=ERROR",
	}
	readElsewhere = sign{
		alert: "ShardsAreReadElsewhere", inGauge: func(s *site) bool { return s.gauge(shareMetric, anyLabel) == 0.5 },
		panel: "Shards that this service has", inPanel: "== 0.5",
	}
	unpublished = sign{
		alert: "OutputsAreNotPublished", inGauge: func(s *site) bool { return s.gauge("idempotent_outputs_age_seconds", anyLabel) > 1 },
		panel: "Oldest output to publish", inPanel: "> 60", inLog: "level=ERROR",
	}
)

// The clients and set-ups. A foreign member or a second deployment gets one of the two shards.
var (
	ownClient       = stock.Settings{Shards: 2}
	watermillClient = stock.Settings{Shards: 2, WatermillClients: true}
	underPlugin     = stock.Settings{Shards: 2, Plugin: true}
)

type fault struct {
	on       func(*testing.T) server
	settings stock.Settings
	sign     sign
	within   time.Duration // from the fault to its alert; ten minutes if it is 0
	isQuick  bool          // The short form has it.

	prepare func(*site) strike // It runs before the first instance starts.
}

// strike begins a fault, and returns how it ends, or nil for a loss.
type strike func() (repair func())

func faults() map[string]fault {
	rabbit, kafka := sharedRabbitMQ, sharedKafka
	return map[string]fault{
		"RabbitMQ/deleted queue":                 {on: rabbit, settings: ownClient, sign: lost, prepare: deletedQueue, isQuick: true},
		"RabbitMQ/deleted queue, plugin":         {on: rabbit, settings: underPlugin, sign: lost, prepare: deletedQueue, isQuick: true},
		"RabbitMQ/deleted queue, Watermill":      {on: rabbit, settings: watermillClient, sign: lost, prepare: deletedQueue},
		"RabbitMQ/deleted virtual host":          {on: rabbit, settings: ownClient, sign: lost, prepare: deletedVirtualHost},
		"RabbitMQ/second deployment":             {on: rabbit, settings: ownClient, sign: readElsewhere, prepare: secondDeployment, isQuick: true},
		"RabbitMQ/second deployment, Watermill":  {on: rabbit, settings: watermillClient, sign: readElsewhere, prepare: secondDeployment},
		"RabbitMQ/idle foreign consumer":         {on: rabbit, settings: ownClient, sign: stalled, prepare: idleConsumer},
		"RabbitMQ/idle foreign consumer, plugin": {on: rabbit, settings: underPlugin, sign: stalled, prepare: idleConsumer},
		"RabbitMQ/queue without a leader":        {on: ownRabbitMQ, settings: ownClient, sign: stalled, prepare: queueWithoutLeader},
		"RabbitMQ/unreachable":                   {on: rabbit, settings: ownClient, sign: cutOff, prepare: unreachableBroker, isQuick: true},
		"RabbitMQ/unreachable, plugin":           {on: rabbit, settings: underPlugin, sign: cutOff, prepare: unreachableBroker, isQuick: true},
		"RabbitMQ/revoked permissions":           {on: rabbit, settings: ownClient, sign: cutOff, prepare: revokedPermissions},
		"RabbitMQ/outbox without its broker":     {on: rabbit, settings: ownClient, sign: unpublished, prepare: cutOffOutbox, isQuick: true},

		"Kafka/deleted topic":                {on: kafka, settings: ownClient, sign: lost, prepare: deletedTopic},
		"Kafka/deleted topic, plugin":        {on: kafka, settings: underPlugin, sign: lost, prepare: deletedTopic},
		"Kafka/deleted topic, Watermill":     {on: kafka, settings: watermillClient, sign: lost, prepare: deletedTopic},
		"Kafka/quiet topic expires":          {on: kafka, settings: ownClient, sign: lost, prepare: expiredRecords, isQuick: true},
		"Kafka/quiet topic expires, plugin":  {on: kafka, settings: underPlugin, sign: lost, prepare: expiredRecords, isQuick: true},
		"Kafka/second deployment, plugin":    {on: kafka, settings: underPlugin, sign: readElsewhere, prepare: secondDeployment, isQuick: true},
		"Kafka/second deployment, Watermill": {on: kafka, settings: watermillClient, sign: readElsewhere, prepare: secondDeployment},
		"Kafka/foreign member that commits":  {on: kafka, settings: ownClient, sign: readElsewhere, prepare: foreignMember(thatReads)},
		"Kafka/idle foreign member":          {on: kafka, settings: ownClient, sign: readElsewhere, prepare: foreignMember(thatIdles)},
		"Kafka/unreachable leader":           {on: fakeKafka, settings: ownClient, sign: stalled, prepare: unreachableLeader},
		"Kafka/unreachable":                  {on: kafka, settings: ownClient, sign: cutOff, prepare: unreachableBroker},
		"Kafka/unreachable, Watermill":       {on: kafka, settings: watermillClient, sign: cutOff, prepare: unreachableBroker},
		"Kafka/open transaction": {
			on: patientKafka, settings: ownClient, sign: stalled, prepare: openTransaction, within: 25 * time.Minute,
		},
		"Kafka/open transaction, Watermill": {
			on: patientKafka, settings: watermillClient, sign: stalled, prepare: openTransaction, within: 25 * time.Minute,
		},
	}
}

// The short form checks the gauges and the log. In the long form, a real Prometheus must also fire each fault's alert.
func TestFaultsOfABrokerAreReported(t *testing.T) {
	t.Parallel()
	var m *monitor
	if need.Long() {
		m = startMonitor(t, nil)
	}
	var running sync.WaitGroup // The cases mostly wait, so -parallel must not limit them.
	for name, f := range faults() {
		if f.isQuick || need.Long() {
			running.Go(func() { t.Run(name, func(t *testing.T) { f.test(newSite(t, f.on(t), f.settings, m)) }) })
		}
	}
	running.Wait()
}

func (f fault) test(s *site) {
	begin := f.prepare(s)
	s.start()
	s.await("all shards", patience, s.readsAllShards)
	require.NoError(s, s.publish(40, stock.Order{})) // Both shards get some.
	s.awaitEffects(patience)
	require.Zero(s, s.gauge(problemMetric, anyLabel))
	if s.monitor != nil {
		s.await("a scrape", patience, func() bool { return len(s.query(shareMetric, time.Now())) > 0 })
	}
	s.startTraffic()

	began, limit, earlierErrors := time.Now(), max(f.within, 10*time.Minute), len(s.loggedErrors())
	repair := begin()
	if s.monitor == nil {
		limit = patience
	}
	s.await("the gauge", limit, func() bool { return f.sign.inGauge(s) })
	s.Logf("the gauge shows it after %v", time.Since(began).Round(time.Second))
	if s.monitor != nil {
		f.requireAlert(s, began, limit)
	}
	s.await(fmt.Sprintf("%q in the log", f.sign.inLog), patience, func() bool {
		return strings.Contains(strings.Join(s.loggedErrors()[earlierErrors:], "\n"), f.sign.inLog)
	})

	if repair != nil {
		repair()
		s.await("the end of the fault", 2*patience, func() bool { return !f.sign.inGauge(s) && s.readsAllShards() })
		require.Zero(s, s.problems("lost"))
	}
}

func (f fault) requireAlert(s *site, began time.Time, limit time.Duration) {
	s.await(f.sign.alert, limit-time.Since(began), func() bool {
		return len(s.query(`ALERTS{alertstate="firing",alertname="`+f.sign.alert+`"}`, time.Now())) > 0
	})
	s.Logf("%s fires after %v", f.sign.alert, time.Since(began).Round(time.Second))
	assert.Empty(s, s.query(`ALERTS{alertstate="firing",alertname!="`+f.sign.alert+`",`+brokerAlerts+`}`, began))

	panel := strings.ReplaceAll(panelQueries(s.T, f.sign.panel)[0], `job=~".+"`, `job="`+s.name+`"`)
	assert.NotEmpty(s, s.query(`label_replace(`+panel+`, "job", "`+s.name+`", "", "") `+f.sign.inPanel, began), "the panel")
}

func ownRabbitMQ(t *testing.T) server { return ownServer(services.NewInstance(t, services.AMQP4)) }
func patientKafka(t *testing.T) server {
	return ownServer(services.NewInstance(t, services.PatientKafka))
}

// addBacklog publishes more than the instance can process in a minute.
func (s *site) addBacklog() { require.NoError(s, s.publish(300, stock.Order{Takes: time.Second})) }

func (s *site) firstQueue() string { return s.name + "." + s.settings.Group + ".000" }

// loss is a fault without a repair.
func loss(cause func()) strike {
	return func() func() {
		cause()
		return nil
	}
}

func deletedQueue(s *site) strike {
	return loss(func() {
		s.addBacklog()
		s.manage(http.MethodDelete, "queues/"+s.name+"/"+s.firstQueue(), noBody)
	})
}

// For the service, this is a broker that comes back without its disk.
func deletedVirtualHost(s *site) strike {
	return loss(func() {
		s.addBacklog()
		s.manage(http.MethodDelete, "vhosts/"+s.name, noBody)
		s.manage(http.MethodPut, "vhosts/"+s.name, noBody)
	})
}

func deletedTopic(s *site) strike {
	return loss(func() {
		s.addBacklog()
		deleteTopics(s.kafkaClient(), s.name)
	})
}

// The records expire while the service is stopped, and none follows them.
func expiredRecords(s *site) strike {
	return loss(func() {
		s.stopTraffic()
		s.stopOldest()
		require.NoError(s, s.publish(40, stock.Order{}))
		request := kmsg.NewPtrDeleteRecordsRequest()
		all := []kmsg.DeleteRecordsRequestTopicPartition{{Partition: 0, Offset: -1}, {Partition: 1, Offset: -1}}
		request.Topics = []kmsg.DeleteRecordsRequestTopic{{Topic: s.name, Partitions: all}}
		require.Zero(s, must(request.RequestWith(s.Context(), s.kafkaClient()))(s).Topics[0].Partitions[0].ErrorCode)
		s.start()
	})
}

// A staging copy has production's consumer group, and a database of its own.
func secondDeployment(s *site) strike {
	staging := s.settings
	staging.DSN = newStockDatabase(s.T).DSN
	return func() func() {
		instance := s.run(staging, func(string) {})
		return func() { require.NoError(s, instance.Stop()) }
	}
}

// These are the arguments of [foreignMember].
const thatReads, thatIdles = true, false

// A member that reads is what kafka-console-consumer becomes with the service's group.
func foreignMember(reads bool) func(*site) strike {
	return func(s *site) strike {
		return func() func() {
			member := s.kafkaClient(kgo.ConsumerGroup(s.settings.Group), kgo.ConsumeTopics(s.name))
			var reading sync.WaitGroup
			reading.Go(func() {
				for reads && s.Context().Err() == nil && !member.PollFetches(s.Context()).IsClientClosed() {
					continue
				}
			})
			s.Cleanup(reading.Wait)
			return member.Close
		}
	}
}

// A forgotten script waits in line at a shard, and becomes its active consumer when the service restarts.
func idleConsumer(s *site) strike {
	return func() func() {
		conn := must(amqp.Dial(s.url))(s)
		s.Cleanup(func() { _ = conn.Close() })
		channel := must(conn.Channel())(s)
		require.NoError(s, channel.Qos(1, 0, false))
		must(channel.Consume(s.firstQueue(), "", false, false, false, false, nil))(s)
		s.stopOldest()
		s.start()
		return func() { require.NoError(s, conn.Close()) }
	}
}

func queueWithoutLeader(s *site) strike {
	call := func(function string) {
		must(s.nodes[0].Tool(s.Context(), "rabbitmqctl", "eval", fmt.Sprintf(
			`{ok, Q} = rabbit_amqqueue:lookup(rabbit_misc:r(<<%q>>, queue, <<%q>>)), ra:%s(quorum_queues, amqqueue:get_pid(Q)).`,
			s.name, s.firstQueue(), function)))(s)
	}
	return func() func() {
		call("stop_server")
		return func() { call("restart_server") }
	}
}

func unreachableBroker(s *site) strike {
	network := s.behindProxy()
	return func() func() {
		network.Refuse(true)
		return func() { network.Refuse(false) }
	}
}

// RabbitMQ caches the permissions of a busy channel, so it may enforce a change only on the next connection.
func revokedPermissions(s *site) strike {
	network := s.behindProxy()
	grant := func(pattern string) {
		path := "permissions/" + s.name + "/" + must(url.Parse(s.url))(s).User.Username()
		s.manage(http.MethodPut, path, fmt.Sprintf(`{"configure": %q, "write": %q, "read": %[1]q}`, pattern, "^"+s.name+"$|"+pattern))
	}
	return func() func() {
		grant("^$")
		network.Cut()
		return func() { grant(".*") }
	}
}

func openTransaction(s *site) strike {
	producer := s.kafkaClient(kgo.TransactionalID(s.name), kgo.TransactionTimeout(time.Hour))
	return func() func() {
		require.NoError(s, producer.BeginTransaction())
		require.NoError(s, producer.ProduceSync(s.Context(), &kgo.Record{Topic: s.name}).FirstErr())
		return func() { require.NoError(s, producer.EndTransaction(s.Context(), kgo.TryAbort)) }
	}
}

// fakeKafka simulates two brokers, because a test cannot choose the coordinator of a real cluster.
func fakeKafka(t *testing.T) server {
	t.Helper()
	cluster := must(kfake.NewCluster(kfake.NumBrokers(2)))(t)
	t.Cleanup(cluster.Close)
	return server{url: "kafka://" + strings.Join(cluster.ListenAddrs(), ","), fake: cluster}
}

// The instance reaches its group's coordinator, but not the leader of one partition.
func unreachableLeader(s *site) strike {
	near := s.fake.CoordinatorFor(s.settings.Group)
	far := 1 - near
	require.NoError(s, errors.Join(s.fake.MoveTopicPartition(s.name, 0, far), s.fake.MoveTopicPartition(s.name, 1, near)))
	farAddress := s.fake.ListenAddrs()[far]
	network := proxy.New(s, farAddress)
	dial := func(ctx context.Context, protocol, address string) (net.Conn, error) {
		if address == farAddress {
			address = network.Address
		}
		return new(net.Dialer).DialContext(ctx, protocol, address)
	}
	s.settings.Kafka = func(c *kafkashard.Config) { c.Options = append(slices.Clip(c.Options), kgo.Dialer(dial)) }
	return func() func() {
		network.Refuse(true)
		return func() { network.Refuse(false) }
	}
}

// A service without handlers publishes through the outbox. Every fourth scrape of it fails.
func cutOffOutbox(s *site) strike {
	network := s.behindProxy()
	publisher, _, err := broker.Open(s.settings.URL, s.settings.Config(), nil)
	require.NoError(s, err)
	s.Cleanup(func() { _ = publisher.Close() })
	s.settings.URL = s.url

	db, registry := newStockDatabase(s.T).Open(s), prometheus.NewRegistry()
	store := must(deduplicator.Open(s.Context(), db))(s)
	meters := metric.NewMeterProvider(metric.WithReader(must(exporter.New(exporter.WithRegisterer(registry)))(s)))
	require.NoError(s, telemetry.ReportOutbox(store, meters))
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxLogger(stock.Logger(s.logError)))
	var relaying sync.WaitGroup
	relaying.Go(func() { assert.NoError(s, outbox.Run(s.Context())) })
	s.Cleanup(relaying.Wait)

	var scrapes atomic.Int64
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.UserAgent(), "Prometheus") && scrapes.Add(1)%4 == 0 {
			http.Error(w, "too busy", http.StatusServiceUnavailable)
			return
		}
		promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(w, r)
	}))
	s.Cleanup(api.Close)
	s.add(&stock.Instance{Address: api.Listener.Addr().String()})

	return func() func() {
		network.Refuse(true)
		tx := must(db.BeginTx(s.Context(), nil))(s)
		require.NoError(s, outbox.Publish(s.Context(), tx, s.name, newEvent(stock.Order{})))
		require.NoError(s, tx.Commit())
		return func() { network.Refuse(false) }
	}
}
