package runbooks_test

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

const repairedHandler, otherHandler = "stock-status", "billing-status"

// state is an event with an order's whole state. Its three fields together are its id.
type state struct {
	order, era string
	version    int64
}

func (e state) message() *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), []byte("{}"))
	msg.Metadata = message.Metadata{"event_id": fmt.Sprint(e), "entity": e.order, "era": e.era, "version": fmt.Sprint(e.version)}
	return msg
}

// statusSite has two handlers with stale rejection, each in its own consumer group, on one topic and one store.
type statusSite struct {
	*site
	hasPlugin bool
	options   []middleware.DeduplicationOption

	mu     sync.Mutex // guards what follows
	sent   []state    // in order, without duplicates
	sentAt map[state]time.Time
}

func newStatusSite(t *testing.T, brokerName string, database *testdb.Database, hasPlugin bool) *statusSite {
	t.Helper()
	// The printed statements must not depend on the session's time zone.
	if database.Driver.Dialect == sqldb.MySQL {
		database = database.With(t, "time_zone", "'-08:00'")
	} else {
		database = database.With(t, "timezone", "America/Los_Angeles")
	}
	s := &statusSite{site: newSiteOn(t, brokerName, database), hasPlugin: hasPlugin, sentAt: map[state]time.Time{}}
	testdb.Exec(t, s.db, "CREATE TABLE states (turn serial, consumer_name text, order_id text, era text, version bigint)")
	groups := []string{s.group(repairedHandler), s.group(otherHandler)}
	config := broker.Config{Shards: shards, Key: app.Entity, Topics: map[string][]string{s.topic: groups}}
	publisher, _, err := broker.Open(s.url, config, nil)
	require.NoError(t, err)
	s.publisher = publisher
	t.Cleanup(func() {
		assert.NoError(t, publisher.Close())
		for _, group := range groups {
			s.drop(s.topic, group)
			s.drop(group+".poison", group)
		}
	})
	return s
}

func (s *statusSite) group(handler string) string { return s.topic + "-" + handler }

// dropEqualVersions makes the middlewares drop an event with the stored version and record its key, instead of poisoning it.
// That works because all events have the same payload.
func (s *statusSite) dropEqualVersions() {
	s.options = append(s.options, middleware.Fingerprint(func(msg *message.Message) []byte { return msg.Payload }))
}

// start runs both handlers. Only the repaired one gets the version function.
func (s *statusSite) start(version ordering.VersionFunc) (stop func()) {
	stopRepaired, stopOther := s.startHandler(repairedHandler, version), s.startHandler(otherHandler, versionAsSent)
	return func() { stopRepaired(); stopOther() }
}

func (s *statusSite) startHandler(name string, version ordering.VersionFunc) (stop func()) {
	store := teststore.Open(s, s.database.Open(s))
	publisher, subscriber, err := broker.Open(s.url, broker.Config{Group: s.group(name), Shards: shards, Key: app.Entity}, nil)
	require.NoError(s, err)
	s.Cleanup(func() { assert.NoError(s, publisher.Close()) })

	router := message.NewDefaultRouter(logs.ToTest(s))
	if s.hasPlugin {
		router.AddPlugin(middleware.Deduplicate(store, app.Key, middleware.RejectStale(app.Entity, version)))
	} else {
		logger := middleware.Logger(router.Logger())
		router.AddMiddleware(
			must(middleware.NewFailureHandling(store, publisher, subscriber, s.group(name)+".poison", logger)),
			must(middleware.NewPartitioning(app.Entity, middleware.Concurrency(4), logger)),
			must(middleware.NewDeduplication(store, app.Key, append(s.options, logger)...)),
			must(middleware.NewStaleRejection(store, app.Entity, version, logger)),
		)
	}
	insert := core.StoreOf(store).Database().Bind("INSERT INTO states (consumer_name, order_id, era, version) VALUES (?, ?, ?, ?)")
	router.AddConsumerHandler(name, s.topic, subscriber, func(msg *message.Message) error {
		ctx, fields := msg.Context(), msg.Metadata
		_, err := middleware.Tx(ctx).ExecContext(ctx, insert, name, fields["entity"], fields["era"], fields["version"])
		return err
	})
	stopRouter := routers.Run(s, router)
	return func() {
		stopRouter()
		require.NoError(s, subscriber.Close()) // Kafka refuses to rewind a consumer group that has a member.
	}
}

// send publishes events, and waits until both handlers have the key of every event so far. No producer may be running.
func (s *statusSite) send(events ...state) {
	s.Helper()
	require.NoError(s, s.publishStates(events...))
	s.awaitKeys()
}

// awaitKeys limits the wait for each further key, not for all: on a slow machine, the producer leaves a longer backlog.
func (s *statusSite) awaitKeys() {
	s.Helper()
	count := func() int { return testdb.Count(s, s.db, "SELECT COUNT(*) FROM processed_messages") }
	want := 2 * len(s.sent)
	for keys := count(); keys < want; keys = count() {
		app.Await(s.T, fmt.Sprintf("key %d of %d", keys+1, want), func() bool { return count() > keys })
	}
	require.Equal(s, want, count())
}

func (s *statusSite) publishStates(events ...state) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var messages []*message.Message
	for _, event := range events {
		if s.sentAt[event].IsZero() {
			s.sent, s.sentAt[event] = append(s.sent, event), time.Now()
		}
		messages = append(messages, event.message())
	}
	return s.publisher.Publish(s.topic, messages...)
}

// producer publishes numbered events in the background.
type producer struct {
	site  *statusSite
	event func(n int) state
	pause func() // waits for the event in flight

	sent  []state // to be read only during a pause
	count atomic.Int64
}

// resume returns once events flow.
func (p *producer) resume() {
	p.pause = async.Background(p.site.Context(), func(ctx context.Context) {
		for async.Pause(ctx, 50*time.Millisecond) {
			event := p.event(len(p.sent) + 1)
			if !assert.NoError(p.site, p.site.publishStates(event)) {
				return
			}
			p.sent = append(p.sent, event)
			p.count.Add(1)
		}
	})
	p.site.Cleanup(p.pause)
	p.awaitEvents()
}

// awaitEvents waits until a few more events have been published.
func (p *producer) awaitEvents() {
	want := p.count.Load() + 3
	require.Eventually(p.site, func() bool { return p.count.Load() >= want }, time.Minute, 10*time.Millisecond)
}

func (s *statusSite) isOnRabbitMQ() bool { return strings.HasPrefix(s.url, "amqp") }

// stopWithEmptyQueues follows step 1 on RabbitMQ, once the producer has paused.
func (s *statusSite) stopWithEmptyQueues(stop func()) {
	s.awaitKeys()
	for stop(); s.queued() > 0; stop() { // The broker has missed the last acks.
		stop = s.start(versionAsSent)
		require.Eventually(s, func() bool { return s.queued() == 0 }, time.Minute, 100*time.Millisecond)
	}
}

// queued returns how many messages wait in the repaired handler's queues. Unacked ones count only after a stop.
func (s *statusSite) queued() (messages int) {
	conn := testdb.Must(amqp.Dial(s.url))(s)
	defer func() { assert.NoError(s, conn.Close()) }()
	ch, prefix := testdb.Must(conn.Channel())(s), s.topic+"."+s.group(repairedHandler)
	queues := []string{prefix + ".unrouted"}
	for shard := range shards {
		queues = append(queues, fmt.Sprintf("%s.%03d", prefix, shard))
	}
	for _, queue := range queues {
		messages += testdb.Must(ch.QueueDeclarePassive(queue, true, false, false, false, nil))(s).Messages
	}
	return messages
}

// applied returns the events that have taken effect, for each order in sequence.
func (s *statusSite) applied(handler string) map[string][]state {
	events := map[string][]state{}
	rows, err := s.db.Query("SELECT order_id, era, version FROM states WHERE consumer_name = '" + handler + "' ORDER BY turn")
	require.NoError(s, sqldb.EachRow(rows, err, func() error {
		var event state
		err := rows.Scan(&event.order, &event.era, &event.version)
		events[event.order] = append(events[event.order], event)
		return err
	}))
	return events
}

// storeSummary changes when a handler's keys or versions do.
type storeSummary struct{ keys, sumOfVersions int }

func (s *statusSite) stored(handler string) storeSummary {
	where := " WHERE consumer_name = '" + handler + "'"
	return storeSummary{
		keys:          testdb.Count(s, s.db, "SELECT COUNT(*) FROM processed_messages"+where),
		sumOfVersions: testdb.Count(s, s.db, "SELECT COALESCE(SUM(version), 0) FROM entity_versions"+where),
	}
}

// printed returns the first group of pattern in the manual's page.
func (s *statusSite) printed(pattern string) string {
	s.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(manual.Read(s.T, "../../../docs/operations/stale-events.md"))
	require.NotNil(s, match, "stale-events.md has no %s", pattern)
	return match[1]
}

// withTime replaces the page's date and time of day, and keeps its notation and time zone.
func withTime(text string, at time.Time) string {
	return strings.NewReplacer("2026-09-01", at.UTC().Format(time.DateOnly), "11:00:00", at.UTC().Format(time.TimeOnly)).Replace(text)
}

func (s *statusSite) deleteKeys(since time.Time) {
	label := "PostgreSQL"
	if s.database.Driver.Dialect == sqldb.MySQL {
		label = "MySQL and MariaDB"
	}
	testdb.Exec(s, s.db, withTime(s.printed("-- "+label+"\n(.*);"), since))
}

// replay rewinds on Kafka, and resends on RabbitMQ.
func (s *statusSite) replay(since time.Time) {
	if addresses, isKafka := strings.CutPrefix(s.url, "kafka://"); isKafka {
		text := procedure.Section(s.T, "operations/lost-messages.md", "Replaying by a rewind")
		command := regexp.MustCompile(`--reset-offsets --to-datetime (\S+) --execute`).FindStringSubmatch(text)
		require.NotNil(s, command, "the manual has no command that rewinds")
		to := withTime(command[1], since)
		s.rewind(strings.Split(addresses, ","), testdb.Must(time.Parse(time.RFC3339, to))(s))
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var messages []*message.Message
	for _, event := range s.sent {
		if !s.sentAt[event].Before(since) {
			messages = append(messages, event.message())
		}
	}
	require.NoError(s, s.publisher.Publish(s.topic, messages...))
}

// rewind does what kafka-consumer-groups.sh does, which the test servers lack: it commits the offsets of a time.
func (s *statusSite) rewind(addresses []string, to time.Time) {
	client := testdb.Must(sarama.NewClient(addresses, nil))(s)
	defer func() { assert.NoError(s, client.Close()) }()
	group := s.group(repairedHandler)
	request := &sarama.OffsetCommitRequest{Version: 5, ConsumerGroup: group, ConsumerGroupGeneration: sarama.GroupGenerationUndefined}
	for partition := range int32(shards) {
		request.AddBlock(s.topic, partition, testdb.Must(client.GetOffset(s.topic, partition, to.UnixMilli()))(s), 0, "")
	}
	response := testdb.Must(testdb.Must(client.Coordinator(group))(s).CommitOffset(request))(s)
	for _, code := range response.Errors[s.topic] {
		require.Equal(s, sarama.ErrNoError, code)
	}
}
