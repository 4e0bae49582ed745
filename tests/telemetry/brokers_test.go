package telemetry_test

import (
	"crypto/rand"
	"database/sql"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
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
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/rabbitmq"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const expiredMetric = "idempotent_messages_expired_total"

func TestRecordsThatKafkaDeletesUnreadAreCounted(t *testing.T) {
	t.Parallel()
	concurrent := []middleware.PartitioningOption{middleware.Concurrency(4)}
	for name, c := range map[string]struct {
		watermill    bool
		partitioning []middleware.PartitioningOption
	}{
		"own":                 {false, concurrent},
		"watermill":           {true, concurrent},
		"without Concurrency": {false, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDeployment(t, services.Kafka, broker.Config{Shards: 1, WatermillClients: c.watermill})
			d.publish(oneEvent(healthy))
			first := d.start(c.partitioning...)
			d.awaitEffects(1)
			first.stop()
			require.Zero(t, first.value(expiredMetric))

			d.publish(events(healthy, 4, 4))
			d.deleteRecordsBefore(4)
			second := d.start(c.partitioning...)
			d.awaitEffects(2)
			app.Await(t, "expired records", func() bool { return second.value(expiredMetric) > 0 })
			second.stop()
			require.EqualValues(t, 3, second.value(expiredMetric))
			require.Contains(t, d.log(), "offsets 1 to 3 were deleted before the group read them")
		})
	}
}

func TestHealthyServiceShowsNoFaultThroughABacklogADeployAndDuplicates(t *testing.T) {
	t.Parallel()
	count := 1200
	if need.Long() {
		count = 24_000 // Each instance has a backlog for longer than the 30 s after which a shard can count as full.
	}
	for name, c := range map[string]struct {
		broker    services.Name
		watermill bool
	}{
		"kafka/own":       {services.Kafka, false},
		"kafka/watermill": {services.Kafka, true},
		"amqp4/own":       {services.AMQP4, false},
		"amqp4/watermill": {services.AMQP4, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := newDeployment(t, c.broker, broker.Config{Shards: 2, WatermillClients: c.watermill})
			var backlog []*message.Message
			for i, event := range events(healthy, count, 300) {
				if backlog = append(backlog, event); i%20 == 0 {
					backlog = append(backlog, event.Copy())
				}
			}
			d.publish(backlog)
			watch := func(running instance, effects int) {
				for done := 0; done < effects; {
					before := done
					app.Await(t, "more effects", func() bool {
						require.Zero(t, running.value("idempotent_shards_full"))
						require.Zero(t, running.value(expiredMetric))
						done = testdb.Count(t, d.db, countEffects)
						return done >= min(before+100, effects)
					})
				}
			}

			old := d.start(middleware.Concurrency(8))
			watch(old, count/2)
			require.EqualValues(t, 8, old.value("idempotent_places_limit"))
			successor := d.start(middleware.Concurrency(8))
			old.stop()
			watch(successor, count)
			successor.stop()

			testdb.Want(t, d.db, count, countEffects)
			deliveries := old.value("idempotent_deliveries_total") + successor.value("idempotent_deliveries_total")
			require.Greater(t, deliveries, float64(count), "no duplicate has arrived")
			require.Less(t, 1-float64(count)/deliveries, 0.3, "the share of duplicates, against that of ManyDuplicates")
			require.Contains(t, d.log(), "Handler is protected")
			require.NotRegexp(t, "level=(WARN|ERROR)|dropped as duplicates", d.log())
		})
	}
}

func TestMetricsNameTheBrokerBehindAURL(t *testing.T) {
	t.Parallel()
	eachClient(t, func(d *deployment, system string) {
		d.publish(oneEvent(healthy))
		running := d.start(middleware.Concurrency(4))
		d.awaitEffects(1)
		require.Equal(d, []string{system}, running.labelValues("messaging_system_name"))
	})
}

// eachClient runs test for each client of broker.Open, with OpenTelemetry's name for its broker.
func eachClient(t *testing.T, test func(d *deployment, system string)) {
	for system, server := range map[string]services.Name{"kafka": services.Kafka, "rabbitmq": services.AMQP4} {
		for client, isWatermills := range map[string]bool{"own": false, "watermill": true} {
			t.Run(system+"/"+client, func(t *testing.T) {
				t.Parallel()
				test(newDeployment(t, server, broker.Config{Shards: 1, WatermillClients: isWatermills}), system)
			})
		}
	}
}

const countEffects = "SELECT COUNT(*) FROM effects"

// deployment runs instances of the README's set-up, with telemetry, on PostgreSQL and a real broker.
type deployment struct {
	*testing.T
	url, topic string
	config     broker.Config
	db         *sql.DB
	logFile    *os.File // of all instances, at info level
}

func newDeployment(t *testing.T, server services.Name, config broker.Config) *deployment {
	t.Helper()
	return newDeploymentOn(t, testdb.Open(t, testdb.PGX), server, config)
}

func newDeploymentOn(t *testing.T, db *sql.DB, server services.Name, config broker.Config) *deployment {
	t.Helper()
	d := &deployment{T: t, url: services.Value(t, server), topic: "orders-" + rand.Text(), db: db}
	d.db.SetMaxOpenConns(20)
	d.db.SetMaxIdleConns(20)
	testdb.Exec(t, d.db, "CREATE TABLE effects (event text)")
	d.logFile = must(os.Create(filepath.Join(t.TempDir(), "log")))(t)
	t.Cleanup(func() { require.NoError(t, d.logFile.Close()) })

	group := "stock-" + rand.Text()
	config.Group, config.Key, config.Topics = group, orderID, map[string][]string{d.topic: {group}}
	if config.WatermillClients {
		config.WatermillAMQP = func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = 100 }
		config.WatermillKafka = func(c *sarama.Config) { c.Consumer.Group.Heartbeat.Interval = 200 * time.Millisecond }
	}
	d.config = config
	if server == services.Kafka {
		d.url = "kafka://" + d.url
	} else {
		t.Cleanup(func() {
			rabbitmq.Drop(t, d.url, d.topic, config.Shards, group)
			rabbitmq.Drop(t, d.url, d.topic+".poison", config.Shards, group)
		})
	}
	return d
}

func (d *deployment) connect(logger watermill.LoggerAdapter) (*broker.Publisher, *broker.Subscriber) {
	publisher, subscriber, err := broker.Open(d.url, d.config, logger)
	require.NoError(d, err)
	d.Cleanup(func() {
		require.NoError(d, subscriber.Close())
		require.NoError(d, publisher.Close())
	})
	return publisher, subscriber
}

func (d *deployment) publish(messages []*message.Message) {
	publisher, _ := d.connect(nil)
	for batch := range slices.Chunk(messages, 500) {
		require.NoError(d, publisher.Publish(d.topic, batch...))
	}
}

func (d *deployment) start(partitioning ...middleware.PartitioningOption) instance {
	registry := prometheus.NewRegistry()
	reader := must(exporter.New(exporter.WithRegisterer(registry)))(d)
	report := telemetry.Report(metric.NewMeterProvider(metric.WithReader(reader)), nil)
	logger := watermill.NewSlogLogger(slog.New(slog.NewTextHandler(d.logFile, nil)))
	logging, store := middleware.Logger(logger), must(deduplicator.Open(d.Context(), d.db))(d)
	publisher, subscriber := d.connect(logger)

	router := message.NewDefaultRouter(logger)
	router.AddMiddleware(
		must(middleware.NewFailureHandling(store, publisher, subscriber, d.topic+".poison", report, logging))(d),
		must(middleware.NewPartitioning(orderID, append(slices.Clip(partitioning), logging)...))(d),
		must(middleware.NewDeduplication(store, deduplicator.FromUUID(), report, logging))(d),
		must(middleware.NewStaleRejection(store, orderID, ordering.VersionFromMetadata("version"), logging))(d))
	router.AddConsumerHandler("stock", d.topic, subscriber, func(msg *message.Message) error {
		time.Sleep(25 * time.Millisecond) // so that a backlog lasts
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects VALUES ($1)", msg.UUID)
		return err
	})
	return instance{t: d.T, registry: registry, stop: routers.Run(d, router)}
}

func (d *deployment) awaitEffects(count int) {
	app.Await(d.T, "the effects", func() bool { return testdb.Count(d, d.db, countEffects) == count })
}

func (d *deployment) log() string { return string(must(os.ReadFile(d.logFile.Name()))(d)) }

// deleteRecordsBefore does to Kafka's first partition what its retention would.
func (d *deployment) deleteRecordsBefore(offset int64) {
	client := must(kgo.NewClient(kgo.SeedBrokers(strings.Split(services.Value(d, services.Kafka), ",")...)))(d)
	defer client.Close()
	request := kmsg.NewPtrDeleteRecordsRequest()
	request.Topics = []kmsg.DeleteRecordsRequestTopic{
		{Topic: d.topic, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Offset: offset}}},
	}
	require.Zero(d, must(request.RequestWith(d.Context(), client))(d).Topics[0].Partitions[0].ErrorCode)
}

type instance struct {
	t        *testing.T
	registry *prometheus.Registry
	stop     func()
}

// labelValues returns a label's value in each series that has it.
func (i instance) labelValues(name string) (values []string) {
	for _, family := range must(i.registry.Gather())(i.t) {
		for _, series := range family.GetMetric() {
			for _, label := range series.GetLabel() {
				if asScraped(label.GetName()) == name {
					values = append(values, label.GetValue())
				}
			}
		}
	}
	return values
}

// asScraped returns a name as a plain scrape shows it. Exporters before version 0.61 keep the dots in the registry.
func asScraped(name string) string { return strings.ReplaceAll(name, ".", "_") }

// value returns the sum of a counter's or gauge's series.
func (i instance) value(name string) (sum float64) {
	for _, family := range must(i.registry.Gather())(i.t) {
		if asScraped(family.GetName()) == name {
			for _, series := range family.GetMetric() {
				sum += series.GetCounter().GetValue() + series.GetGauge().GetValue()
			}
		}
	}
	return sum
}
