package poisoned_test

import (
	"bytes"
	"errors"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/IBM/sarama"
	watermillamqp "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

func TestListingAndFailedRunsLoseNothing(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createAndPoison1234()
		refusing := r.queue(r.poisonTopic, through(func(string, *message.Message) error { return errBroken }))
		for range r.manyRuns() {
			require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic))
			_, err := refusing.Requeue(r.Context(), withUUID("2"), toTopic)
			require.ErrorIs(r, err, errBroken)
		}
		require.Equal(r, 4, r.requeueAll())
		require.Zero(r, r.requeueAll())
		require.Equal(r, "1234", r.joinedUUIDs(r.topic))
	})
}

// manyRuns exceeds RabbitMQ 4's default delivery limit.
func (r *rig) manyRuns() int {
	if r.server == services.AMQP4 {
		return 25
	}
	return 2
}

// publisherFunc publishes one message at a time.
type publisherFunc func(topic string, msg *message.Message) error

func (p publisherFunc) Publish(topic string, messages ...*message.Message) error {
	return p(topic, messages[0])
}
func (p publisherFunc) Close() error { return nil }

func through(p publisherFunc) broker.PoisonOptions { return broker.PoisonOptions{Publisher: p} }

// toTopic makes a requeue use the caller's publisher on RabbitMQ too.
var toTopic = broker.RepairOptions{
	AllGroups: true, Correct: func(msg *message.Message) { delete(msg.Metadata, envelope.PoisonedSubscriber) },
}

func TestMessagesThatAreNotSelectedStayInOrder(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createAndPoison1234()
		before := r.list(r.poisonTopic)
		require.Equal(r, 1, r.requeue(withUUID("2")))
		require.Equal(r, 1, testdb.Must(r.poisonQueue().Discard(r.Context(), withUUID("3"), broker.RepairOptions{}))(r))
		require.Equal(r, "14", r.joinedUUIDs(r.poisonTopic))
		require.Equal(r, "2", r.joinedUUIDs(r.topic))
		last := r.list(r.poisonTopic)[1]
		require.Equal(r, before[3].ID, last.ID)
		require.Equal(r, before[3].Message.Metadata, last.Message.Metadata)
	})
}

func TestMessageThatFailsAgainDoesNotCirculate(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createAndPoison1234()
		failsAtOnce := r.queue(r.poisonTopic, through(func(_ string, msg *message.Message) error {
			return r.publisher.Publish(r.poisonTopic, r.failed(msg))
		}))
		require.Equal(r, 4, testdb.Must(failsAtOnce.Requeue(r.Context(), nil, toTopic))(r))
		require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestDeadLetterThatArrivesDuringAListingKeepsItsPlace(t *testing.T) {
	onSetUps(t, func(r *rig) {
		const many = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMN" // more than one batch
		r.createTopics(r.topic, r.poisonTopic)
		r.poisonEachCharacter(many)
		arrive := sync.OnceFunc(func() { r.poisonEachCharacter("0") })
		busy := r.queue(r.poisonTopic, broker.PoisonOptions{Progress: func(int, int) { arrive() }})
		require.Len(r, testdb.Must(collect(r.Context(), busy))(r), len(many))
		require.Equal(r, many+"0", r.joinedUUIDs(r.poisonTopic))
		r.requeueAll()
		require.Equal(r, many+"0", r.joinedUUIDs(r.topic))
	})
}

func TestWrongNameIsNotReportedAsEmpty(t *testing.T) {
	onSetUps(t, func(r *rig) {
		for range 2 { // The first call must not create it.
			_, err := collect(r.Context(), r.poisonQueue())
			require.ErrorContains(r, err, r.poisonTopic)
		}
		r.createTopics(r.topic, r.poisonTopic)
		require.Equal(r, "The poison queue is empty\n", withoutProgress(r.runPoisonedCommand("list")))
		require.Contains(r, r.poisonedFails("list", "--queue=", "--group=stokc"), "stokc")

		down := proxy.New(r, r.host())
		down.Refuse(true)
		require.Contains(r, r.poisonedFails("list", "--url", strings.Replace(r.url, r.host(), down.Address, 1)), down.Address)
	})
}

func (r *rig) host() string { return testdb.Must(url.Parse(r.url))(r).Host }

// withoutProgress removes the lines that a slow run prints.
func withoutProgress(output string) string {
	return regexp.MustCompile(`poisoned: \d+ read.*\n`).ReplaceAllString(output, "")
}

func TestDeadLetterForAMissingTopicBlocksOnlyItsKey(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		gone, impossible := *r, *r
		gone.topic, impossible.topic = r.topic+"-gone", "\x1b[2J"+strings.Repeat("x", 300)
		require.NoError(r, r.publisher.Publish(r.poisonTopic,
			gone.failed(event("1", "a")), r.failed(event("2", "a")), impossible.failed(event("3", "b")), r.failed(event("4", "c"))))
		output := r.poisonedFails("requeue", "--all", "--yes")
		require.Contains(r, output, "left 3 dead letters")
		require.NotContains(r, output, "\x1b")
		require.Equal(r, "4", r.joinedUUIDs(r.topic))

		r.poisonedFails("requeue", "1", "--unset", envelope.PoisonedSubscriber, "--all-groups", "--yes")
		_, err := collect(r.Context(), r.queue(gone.topic, broker.PoisonOptions{}))
		require.ErrorContains(r, err, "there is no")

		r.runPoisonedCommand("requeue", "--field", "order_id=a", "--set", envelope.PoisonedTopic+"="+r.topic,
			"--unset", envelope.PoisonedSubscriber, r.toReader(), "--yes")
		require.Equal(r, "3", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestCorrectedEntityGoesToItsShard(t *testing.T) {
	on(t, []setUp{shardsOn4, kafka}, func(r *rig) {
		other := "order-8"
		for ordering.Shard(other, shards) == ordering.Shard("order-7", shards) {
			other += "8"
		}
		r.createAndPoison1234()
		require.NoError(r, r.publisher.Publish(r.topic, event("a", other)))
		r.runPoisonedCommand("requeue", "1", "--set", "order_id="+other, "--yes")
		require.NoError(r, r.publisher.Publish(r.topic, event("b", other)))
		require.Equal(r, "a1b", r.joinedUUIDs(r.topic))
		require.Equal(r, other, r.list(r.topic)[1].Key)
	})
}

// sealed is a service's own format: the payload has a prefix.
type sealed struct{ watermillamqp.DefaultMarshaler }

func (s sealed) Marshal(msg *message.Message) (amqp.Publishing, error) {
	return s.DefaultMarshaler.Marshal(seal(msg))
}

func (s sealed) Unmarshal(d amqp.Delivery) (*message.Message, error) {
	return unseal(s.DefaultMarshaler.Unmarshal(d))
}

type sealedRecords struct{}

func (sealedRecords) Unmarshal(record *sarama.ConsumerMessage) (*message.Message, error) {
	return unseal(kafkashard.Marshaler{}.Unmarshal(record))
}

func seal(msg *message.Message) *message.Message {
	msg = msg.Copy()
	msg.Payload = append([]byte("sealed "), msg.Payload...)
	return msg
}

func unseal(msg *message.Message, err error) (*message.Message, error) {
	if err != nil || !bytes.HasPrefix(msg.Payload, []byte("sealed ")) {
		return nil, errors.Join(err, errBroken)
	}
	msg.Payload = msg.Payload[len("sealed "):]
	return msg, nil
}

func TestUndecodableDeadLetterStaysAndCanBeDiscarded(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		require.NoError(r, r.publisher.Publish(r.poisonTopic,
			r.failed(event("1", "a")), seal(r.failed(event("2", "a"))), seal(r.failed(event("3", "b")))))
		options := through(func(topic string, msg *message.Message) error { return r.publisher.Publish(topic, seal(msg)) })
		options.AMQPMarshaler, options.KafkaUnmarshaler = sealed{}, sealedRecords{}
		queue := r.queue(r.poisonTopic, options)

		_, err := queue.Requeue(r.Context(), nil, broker.RepairOptions{})
		require.ErrorIs(r, err, errBroken)
		require.Equal(r, "12", r.joinedUUIDs(r.poisonTopic))
		require.Equal(r, "sealed paid", string(r.list(r.topic)[0].Message.Payload))

		isUndecodable := func(letter broker.DeadLetter) bool { return letter.Err != nil }
		testdb.Must(queue.Discard(r.Context(), isUndecodable, broker.RepairOptions{}))(r)
		require.Equal(r, "2", r.joinedUUIDs(r.poisonTopic))
	})
}
