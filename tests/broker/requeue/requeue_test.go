// Package requeue_test checks that a message returns from the poison queue as another producer has sent it, on each of
// the library's clients. REQUEUE_SEED repeats a run, and REQUEUE_MESSAGES (20) is the number of messages per client.
package requeue_test

import (
	"errors"
	"maps"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
)

// Each message is poisoned and requeued in each of these ways, one after the other.
var trips = []struct {
	name       string
	onOwnStack bool
	requeue    func(*message.Message)
}{
	{"Watermill's PoisonQueue, to all groups", false, clearFields},
	{"NewFailureHandling, to the group that failed", true, func(msg *message.Message) {
		msg.SetContext(envelope.OnlyFor(msg.Context(), envelope.OriginOf(msg.Metadata)))
		clearFields(msg)
	}},
	{"as Watermill's Requeuer does", false, func(msg *message.Message) { msg.Metadata[requeuer.RetriesKey] = "1" }},
	{"after Watermill's Requeuer", false, clearFields},
}

func clearFields(msg *message.Message) {
	for _, field := range envelope.PoisonedFields {
		delete(msg.Metadata, field)
	}
	msg.Metadata[watermillmw.ReasonForPoisonedKey] = ""
}

func TestRequeuedMessageIsTheOneThatFailed(t *testing.T) {
	t.Parallel()
	seed, count := env.Seed(t, "REQUEUE_SEED"), 20
	if need.Long() {
		count = 200
	}
	count = int(env.Number(t, "REQUEUE_MESSAGES", uint64(count)))
	for i, client := range clients() {
		t.Run(client.name, func(t *testing.T) {
			t.Parallel()
			s := &site{T: t, topic: "orders-" + watermill.NewShortUUID(), count: count}
			client.open(s)
			deadLetters, outputs := s.subscribe(s.poisonTopic()), s.subscribe(s.outputTopic())
			seen := s.serve()
			random := dice{rand.New(rand.NewPCG(seed, uint64(i)))}
			for n := range count {
				s.produce(random, strconv.Itoa(n))
			}

			first := s.take(seen)
			for _, trip := range trips {
				for _, letter := range s.take(deadLetters) {
					trip.requeue(letter)
					require.NoError(t, s.publisher.Publish(s.topic, letter), trip.name)
				}
				for n, again := range s.take(seen) {
					require.Equal(t, first[n].UUID, again.UUID, trip.name)
					require.Equal(t, first[n].Payload, again.Payload, trip.name)
					require.Equal(t, stableFields(first[n], first[n]), stableFields(again, first[n]), trip.name)
				}
			}
			for _, output := range s.take(outputs) {
				s.requireNew(output)
			}
		})
	}
}

// stableFields returns the metadata without the differences that broker.PoisonQueue.Requeue documents.
func stableFields(msg, first *message.Message) message.Metadata {
	fields := maps.Clone(msg.Metadata)
	for _, field := range append([]string{
		requeuer.RetriesKey, kafkashard.PartitionMetadata, kafkashard.OffsetMetadata,
		amqpshard.RedeliveredMetadata, amqpshard.DeliveryCountMetadata, "x-acquired-count", "ordering_handled",
	}, envelope.PoisonedFields...) {
		delete(fields, field)
	}
	if fields[ordering.PublishedAtMetadata] == "" {
		delete(fields, ordering.PublishedAtMetadata)
	}
	key := fields[ordering.PartitionKeyMetadata]
	if isAdded := first.Metadata[ordering.PartitionKeyMetadata] == "" && key == fields["entity"]; isAdded || key == "" {
		delete(fields, ordering.PartitionKeyMetadata)
	}
	return fields
}

// requireNew checks that a handler's copy of a requeued message has inherited nothing but headers.
func (s *site) requireNew(output *message.Message) {
	if key, err := kafkashard.RecordKey(output); err == nil {
		require.Equal(s, output.Metadata[ordering.PartitionKeyMetadata], key)
	}
	require.NotContains(s, output.Metadata, envelope.Failed)
	require.NotContains(s, output.Metadata, envelope.UnusableKey)
	for field := range output.Metadata {
		require.NotContains(s, field, "amqpshard_")
	}
}

// site is a service with topics of its own.
type site struct {
	*testing.T
	topic string
	count int

	publisher  message.Publisher
	subscriber message.Subscriber
	produce    func(random dice, n string) // sends a message whose header "n" identifies it
}

func (s *site) poisonTopic() string { return s.topic + "-poison" }
func (s *site) outputTopic() string { return s.topic + "-out" }
func (s *site) topics() []string    { return []string{s.topic, s.poisonTopic(), s.outputTopic()} }

func (s *site) subscribe(topic string) <-chan *message.Message {
	return testdb.Must(s.subscriber.Subscribe(s.Context(), topic))(s)
}

// take returns each of the messages once.
func (s *site) take(messages <-chan *message.Message) map[string]*message.Message {
	s.Helper()
	taken := map[string]*message.Message{}
	for _, msg := range brokers.Take(s, messages, s.count) {
		taken[msg.Metadata["n"]] = msg.Copy()
	}
	require.Len(s, taken, s.count)
	return taken
}

// serve runs a handler that fails once for each trip, and then returns a copy. It returns what the handler sees.
func (s *site) serve() <-chan *message.Message {
	seen := make(chan *message.Message, s.count)
	fail := func(*message.Message) ([]*message.Message, error) {
		return nil, middleware.Permanent(errors.New(strings.Repeat("unknown product ", 500)))
	}
	quiet := middleware.Logger(watermill.NopLogger{})
	own := testdb.Must(middleware.NewFailureHandling(nil, s.publisher, s.subscriber, s.poisonTopic(), quiet, middleware.AnyOrder()))(s)(fail)
	watermills := testdb.Must(watermillmw.PoisonQueue(s.publisher, s.poisonTopic()))(s)(fail)

	var deliveries atomic.Int64
	router := testdb.Must(message.NewRouter(message.RouterConfig{}, logs.ToTest(s)))(s)
	router.AddHandler("stock", s.topic, s.subscriber, s.outputTopic(), s.publisher,
		func(msg *message.Message) ([]*message.Message, error) {
			trip := int(deliveries.Add(1)-1) / s.count
			select {
			case seen <- envelope.Clone(msg):
			case <-s.Context().Done():
			}
			switch {
			case trip >= len(trips):
				return []*message.Message{outputOf(msg)}, nil
			case trips[trip].onOwnStack:
				return own(msg)
			}
			return watermills(msg)
		})
	routers.Run(s, router)
	return seen
}

// outputOf returns a copy that meets the rules for new messages.
func outputOf(msg *message.Message) *message.Message {
	output := msg.Copy()
	if envelope.CheckKey(output.Metadata[ordering.PartitionKeyMetadata]) != "" {
		output.Metadata[ordering.PartitionKeyMetadata] = "invoice"
	}
	maps.DeleteFunc(output.Metadata, func(field, value string) bool {
		return strings.HasSuffix(field, "CC") || len(field) > 255 || len(value) > 100_000
	})
	return output
}
