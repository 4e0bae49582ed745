package kafka_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// Watermill's client is the specification for a constructor that takes its config. Each script runs on both clients and
// notes what it observes. The notes must be equal, except for these, which the clients' doc comments list too.
var intendedDifferences = map[string]struct{ theirs, ours string }{
	"added metadata": {"[]",
		"[kafkashard_key kafkashard_offset kafkashard_partition ordering_partition_key ordering_published_at]"},
	"a handler's metadata after its nack":  {"changed", ""},
	"a handler's context ends with Close":  {"true", "false"},
	"first message after an ack in Close":  {"1", "2"},
	"a message without an entity is sent":  {"true", "false"},
	"a config without a group is accepted": {"true", "false"},
	"a topic can be subscribed twice":      {"true", "false"},
}

func TestSideBySideWithWatermillsClients(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]func(*side){
		"deliveries":         (*side).deliveries,
		"topology":           (*side).topology,
		"refusals":           (*side).refusals,
		"nack":               (*side).nack,
		"slow handler":       (*side).slowHandler,
		"manual commits":     (*side).manualCommits,
		"shutdown":           (*side).shutdown,
		"shutdown in Retry":  (*side).shutdownInRetry,
		"cut":                func(s *side) { s.interrupted((*proxy.Proxy).Cut) },
		"pause":              func(s *side) { s.interrupted(pause) },
		"cut beside handler": (*side).cutBesideHandler,
		"database outage":    (*side).databaseOutage,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			theirs, ours := map[string]string{}, map[string]string{}
			const stockClients, ownClients = false, true
			var running sync.WaitGroup
			running.Go(func() { t.Run("theirs", func(t *testing.T) { script(newSide(t, stockClients, theirs)) }) })
			running.Go(func() { t.Run("ours", func(t *testing.T) { script(newSide(t, ownClients, ours)) }) })
			running.Wait()

			require.NotEmpty(t, theirs)
			for aspect, difference := range intendedDifferences {
				if observed, noted := theirs[aspect]; noted {
					assert.Equal(t, difference.theirs, observed, aspect)
					theirs[aspect] = difference.ours
				}
			}
			require.Equal(t, theirs, ours)
		})
	}
}

// A field that watermill-kafka adds fails this test until the scripts set it, or it is known not to matter.
func TestSideBySideCoversEveryFieldOfTheConfigs(t *testing.T) {
	t.Parallel()
	unset := map[string]string{
		"OTELEnabled":                 "Tracer replaces it; TestWatermillClientsHonourOTELEnabled sets it",
		"DoNotWaitForTopicCreation":   "SubscribeInitialize always waits for a new topic's leaders, which is safer",
		"WaitForTopicCreationTimeout": "SubscribeInitialize waits for 10 s, the default, and then returns nil",
	}
	topic := fullConfigs(t)
	for _, config := range []reflect.Value{reflect.ValueOf(topic.publishing), reflect.ValueOf(topic.reading)} {
		for field, value := range config.Fields() {
			assert.Equal(t, unset[field.Name] != "", value.IsZero(), "%s.%s", config.Type(), field.Name)
		}
	}
}

// fullConfigs gives each field a value that is not its default.
func fullConfigs(t *testing.T) *stockTopic {
	t.Helper()
	topic := stockConfigs(t, 1)
	producing := kafka.DefaultSaramaSyncPublisherConfig()
	producing.Producer.Compression, producing.Metadata.Full = sarama.CompressionGZIP, false
	topic.publishing.OverwriteSaramaConfig = producing
	topic.publishing.Marshaler = kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) {
		return msg.Metadata.Get("entity"), nil
	})
	topic.reading.Unmarshaler = unmarshalerFunc(func(raw *sarama.ConsumerMessage) (*message.Message, error) {
		msg, err := kafka.DefaultMarshaler{}.Unmarshal(raw)
		if err == nil {
			msg.Metadata.Set("unmarshaler", "the user's")
		}
		return msg, err
	})
	tracer := &spyTracer{sent: make(chan string, 100), marked: make(chan int64, 100)}
	topic.publishing.Tracer, topic.reading.Tracer = tracer, tracer
	topic.reading.NackResendSleep, topic.reading.ReconnectRetrySleep = quiet, 50*time.Millisecond
	topic.reading.InitializeTopicDetails.ConfigEntries = map[string]*string{"retention.ms": new("7200000")}
	topic.settings.ClientID = "shop"
	return topic
}

// side is one of the two kinds of clients in a script.
type side struct {
	*testing.T
	ours  bool
	topic *stockTopic
	notes map[string]string
}

func newSide(t *testing.T, ours bool, notes map[string]string) *side {
	return &side{T: t, ours: ours, topic: fullConfigs(t), notes: notes}
}

func (s *side) note(aspect string, observed ...any) { s.notes[aspect] = fmt.Sprint(observed...) }

type initializingSubscriber interface {
	message.Subscriber
	message.SubscribeInitializer
}

func (s *side) newSubscriber() (initializingSubscriber, error) {
	if s.ours {
		return kafkashard.NewWatermillSubscriber(s.topic.reading, kafkashard.WatermillOptions{}, nil)
	}
	return kafka.NewSubscriber(s.topic.reading, nil)
}

func (s *side) subscriber() initializingSubscriber { return brokers.Open(s.newSubscriber())(s) }

func (s *side) publisher() message.Publisher {
	if s.ours {
		return s.topic.publisher(s)
	}
	return brokers.Open(kafka.NewPublisher(s.topic.publishing, nil))(s)
}

// fill creates the topic, in the same way for both sides, and publishes messages to it.
func (s *side) fill(messages ...*message.Message) {
	require.NoError(s, s.topic.subscriber(s).SubscribeInitialize(s.topic.name))
	s.publish(messages...)
}

func (s *side) publish(messages ...*message.Message) {
	require.NoError(s, s.publisher().Publish(s.topic.name, messages...))
}

type callersKey struct{}

func (s *side) subscribe() (<-chan *message.Message, message.Subscriber) {
	sub := s.subscriber()
	messages, err := sub.Subscribe(context.WithValue(s.Context(), callersKey{}, "the caller's"), s.topic.name)
	require.NoError(s, err)
	return messages, sub
}

func (s *side) deliveries() {
	s.topic.reading.InitializeTopicDetails.NumPartitions = 3
	sent := []*message.Message{event("a", "text"), event("b", "\x00\xff"), event("c", ""), event("d", "")}
	sent[0].Metadata.Set("empty", "")
	sent[1].Metadata.Set("ünïcode \n", "\x00\xff")
	sent[3].Payload = nil
	for i, msg := range sent {
		msg.UUID = strings.Repeat("u", i)
	}
	s.fill(sent...)

	messages, sub := s.subscribe()
	for range sent {
		msg := receive(s, messages)
		ctx, of := msg.Context(), " of "+msg.Metadata.Get("entity")
		partition, _ := kafka.MessagePartitionFromCtx(ctx)
		offset, _ := kafka.MessagePartitionOffsetFromCtx(ctx)
		key, _ := kafka.MessageKeyFromCtx(ctx)
		timestamp, _ := kafka.MessageTimestampFromCtx(ctx)
		_, hasDeadline := ctx.Deadline()
		s.note("context"+of, partition, offset, key, timestamp.IsZero(), hasDeadline, ctx.Err(), ctx.Value(callersKey{}))
		s.note("content"+of, msg.UUID, msg.Payload, msg.Payload == nil)

		added := slices.DeleteFunc(slices.Sorted(maps.Keys(msg.Metadata)), func(field string) bool {
			return !strings.HasPrefix(field, "kafkashard_") && !strings.HasPrefix(field, "ordering_")
		})
		metadata := maps.Clone(msg.Metadata)
		maps.DeleteFunc(metadata, func(field, _ string) bool { return slices.Contains(added, field) })
		s.note("added metadata", added)
		s.note("metadata"+of, metadata)
		msg.Ack()
		brokers.Await(s, ctx.Done(), "the context ends after the ack")
	}
	require.NoError(s, sub.Close())
	tracer := s.topic.reading.Tracer.(*spyTracer)
	s.note("traced", len(tracer.sent), len(tracer.marked))
	s.note("offsets", s.topic.committed(s.T, s.topic.admin(s.T)))
}

func (s *side) topology() {
	s.topic.reading.InitializeTopicDetails.NumPartitions = 3
	group := &s.topic.settings.Consumer.Group
	s.topic.settings.Version, group.InstanceId = sarama.V2_8_0_0, "pod-0"
	group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{sarama.NewBalanceStrategyRoundRobin()}
	s.topic.settings.Metadata.Full = true // Watermill's SubscribeInitialize needs it.
	require.NoError(s, s.subscriber().SubscribeInitialize(s.topic.name))
	brokers.AwaitLeaders(s, s.topic.reading.Brokers, s.topic.name)
	s.publish(event("a", "1"))
	messages, _ := s.subscribe()
	take(s, messages, 1)

	admin := brokers.Open(sarama.NewClusterAdmin(s.topic.reading.Brokers, s.topic.settings))(s)
	topics := testdb.Must(admin.DescribeTopics([]string{s.topic.name}))(s)
	settings := testdb.Must(admin.DescribeConfigs([]*sarama.ConfigResource{{
		Type: sarama.TopicResource, Name: s.topic.name, ConfigNames: []string{"retention.ms"},
	}}, sarama.DescribeConfigsOptions{}))(s)
	s.note("topic", len(topics[0].Partitions), settings[0].Configs[0].Value)
	described := s.topic.describeGroup(s.T, s.topic.admin(s.T))
	s.note("group", described.Protocol, len(described.Members), described.Members[0].ClientID, s.topic.instanceIDs(s.T))
}

func (s *side) refusals() {
	s.fill()
	publisher, sub := s.publisher(), s.subscriber()
	s.note("a message without an entity is sent", publisher.Publish(s.topic.name, message.NewMessage("1", nil)) == nil)
	reserved := event("a", "1")
	reserved.Metadata.Set(kafka.UUIDHeaderKey, "taken")
	s.note("a message that the marshaler refuses is sent", publisher.Publish(s.topic.name, reserved) == nil)
	s.note("an oversized message is sent", publisher.Publish(s.topic.name, event("a", strings.Repeat("x", 2<<20))) == nil)

	subscribes := func() bool {
		messages, err := sub.Subscribe(s.Context(), s.topic.name)
		if err == nil {
			go func() {
				for msg := range messages {
					msg.Ack()
				}
			}()
		}
		return err == nil
	}
	require.True(s, subscribes())
	s.note("a topic can be subscribed twice", subscribes())
	s.note("closing twice", errors.Join(publisher.Close(), publisher.Close(), sub.Close(), sub.Close()))
	s.note("usable after Close", publisher.Publish(s.topic.name, event("a", "1")) == nil, subscribes())

	s.topic.reading.InitializeTopicDetails = nil
	s.note("initializing a new topic without details", s.subscriber().SubscribeInitialize(unique("topic")) == nil)
	s.topic.reading.ConsumerGroup = ""
	_, err := s.newSubscriber()
	s.note("a config without a group is accepted", err == nil)
}

func (s *side) nack() {
	s.fill(series("a", 2)...)
	messages, _ := s.subscribe()
	first := receive(s, messages)
	first.Metadata.Set("handler", "changed")
	nacked := time.Now()
	first.Nack()

	again := receive(s, messages)
	s.note("NackResendSleep has passed", time.Since(nacked) >= s.topic.reading.NackResendSleep)
	s.note("redelivery", string(again.Payload), again.UUID == first.UUID, again.Context().Err())
	s.note("a handler's metadata after its nack", again.Metadata.Get("handler"))
	again.Ack()
	s.note("next", payloads(take(s, messages, 1)))
}

func (s *side) slowHandler() {
	s.topic.settings.Consumer.MaxProcessingTime, s.topic.settings.ChannelBufferSize = 10*time.Millisecond, 1
	s.fill(series("a", 5)...)
	messages, _ := s.subscribe()
	slow := receive(s, messages)
	expectNothing(s, messages)
	s.note("context", slow.Context().Err())
	slow.Ack()
	s.note("the rest", payloads(take(s, messages, 4)))
}

func (s *side) manualCommits() {
	s.topic.settings.Consumer.Offsets.AutoCommit.Enable = false
	s.fill(series("a", 4)...)
	messages, _ := s.subscribe()
	admin := s.topic.admin(s.T)
	for n := range 4 {
		msg := receive(s, messages)
		s.note(fmt.Sprint("offset while message ", n, " runs"), s.topic.committed(s.T, admin)[0])
		msg.Ack()
	}
}

func (s *side) shutdown() {
	s.fill(series("a", 2)...)
	messages, sub := s.subscribe()
	running, closed := receive(s, messages), make(chan error, 1)
	go func() { closed <- sub.Close() }()
	if !s.ours {
		closed <- wait.Receive(s, "Close to return", closed) // It does not wait for the handler.
	}
	time.Sleep(quiet)
	s.note("a handler's context ends with Close", running.Context().Err() != nil)
	running.Ack()
	require.NoError(s, wait.Receive(s, "Close to return after the ack", closed))
	s.note("the channel is open", wait.Receive(s, "the end of the subscription", messages) != nil)

	messages, _ = s.subscribe()
	next := receive(s, messages)
	s.note("first message after an ack in Close", string(next.Payload))
	next.Ack()
	if string(next.Payload) == "1" {
		take(s, messages, 1)
	}
}

func (s *side) shutdownInRetry() {
	s.fill(event("a", "1"))
	router, failed := message.NewDefaultRouter(nil), make(chan struct{})
	router.AddMiddleware(watermillmw.Retry{MaxRetries: 1, InitialInterval: time.Hour, MaxInterval: time.Hour}.Middleware)
	fail := sync.OnceFunc(func() { close(failed) })
	router.AddConsumerHandler("stock", s.topic.name, s.subscriber(), func(*message.Message) error {
		fail()
		return errors.New("the database is unavailable")
	})
	routers.Run(s, router)
	brokers.Await(s, failed, "the first attempt")
	s.note("the Router's Close", router.Close())

	messages, _ := s.subscribe()
	s.note("redelivered", payloads(take(s, messages, 1)))
}

func pause(network *proxy.Proxy) {
	network.Silence()
	time.Sleep(5 * quiet)
	network.Release()
}

// takeUntil acks messages up to the one with the payload last. It leaves out repetitions, which depend on timing.
func (s *side) takeUntil(messages <-chan *message.Message, last string) []string {
	var distinct []string
	for !slices.Contains(distinct, last) {
		if payload := string(take(s, messages, 1)[0].Payload); !slices.Contains(distinct, payload) {
			distinct = append(distinct, payload)
		}
	}
	return distinct
}

func (s *side) interrupted(fault func(*proxy.Proxy)) {
	all := series("a", 6)
	s.fill(all[:3]...)
	network := s.topic.throughProxy(s)
	messages, _ := s.subscribe()
	take(s, messages, 1)
	require.Positive(s, network.Bytes.Load(), "the subscriber does not connect through the proxy")
	fault(network)
	s.publish(all[3:]...)
	s.note("deliveries", slices.DeleteFunc(s.takeUntil(messages, "6"), func(payload string) bool { return payload == "1" }))
}

// The outage ends the group's session, while a handler that ignores its context keeps running.
func (s *side) cutBesideHandler() {
	s.fill(series("a", 2)...)
	network := s.topic.throughProxy(s)
	messages, _ := s.subscribe()
	running := receive(s, messages)
	defer running.Ack()
	require.Positive(s, network.Bytes.Load(), "the subscriber does not connect through the proxy")
	network.Refuse(true)
	if s.ours {
		brokers.Await(s, running.Context().Done(), "the loss of the session")
	}
	time.Sleep(5 * quiet)
	network.Refuse(false)

	select {
	case early := <-messages:
		early.Nack()
		s.note("started beside the handler", string(early.Payload))
	case <-time.After(s.topic.settings.Consumer.Group.Session.Timeout + 10*quiet):
	}
	running.Ack()
	s.note("deliveries", slices.DeleteFunc(s.takeUntil(messages, "2"), func(payload string) bool { return payload == "1" }))
}

// The group starts at the newest offset, which is sarama's default, and most of its partitions have had no record yet.
func (s *side) databaseOutage() {
	const entities = 12
	s.topic.reading.InitializeTopicDetails.NumPartitions = 4
	s.topic.settings.Consumer.Offsets.Initial = sarama.OffsetNewest
	s.topic.publishing.Tracer, s.topic.reading.Tracer = nil, nil
	s.fill()
	var database *proxy.Proxy
	service := app.New(s.T, testdb.Create(s, testdb.PGX).Through(s, func(upstream string) string {
		database = proxy.New(s, upstream)
		return database.Address
	}))
	router, sub, publisher := service.Router(s.T, service.Plugin()), s.subscriber(), s.publisher()
	router.AddConsumerHandler("stock", s.topic.name, sub, service.Handle)
	routers.Run(s, router)
	app.Await(s.T, "the group", func() bool {
		require.NoError(s, publisher.Publish(s.topic.name, app.Event("probe", 1)))
		time.Sleep(quiet)
		return len(service.Effects(s.T, "probe")) > 0
	})
	time.Sleep(5 * quiet) // Nothing shows when Watermill's subscriber has begun to read the other partitions.

	database.Refuse(true)
	if s.ours {
		admin := s.topic.admin(s.T)
		app.Await(s.T, "the instance to leave its group", func() bool {
			time.Sleep(quiet)
			return len(s.topic.describeGroup(s.T, admin).Members) == 0
		})
	}
	s.publish(history(entities, 2)...)
	require.Error(s, service.DB.PingContext(s.Context()), "the service still reaches its database")
	database.Refuse(false)
	app.Await(s.T, "all effects", func() bool {
		var effects int
		err := service.DB.QueryRowContext(s.Context(), "SELECT count(*) FROM effects").Scan(&effects)
		return err == nil && effects >= 1+2*entities
	})
	for entity := range entities {
		s.note(fmt.Sprint("effects of ", entity), service.Effects(s.T, fmt.Sprint(entity)))
	}
}
