package broker_test

import (
	"bytes"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// poisonRig is the group "stock" with a poison topic. The rig's topic is read as a poison queue too.
type poisonRig struct {
	*orderRig
	publisher   message.Publisher
	poisonTopic string
	notices     string
}

func onEveryPoisonQueue(t *testing.T, shards int, test func(r *poisonRig)) {
	t.Parallel()
	onEveryClient(t, func(o *orderRig) {
		r := &poisonRig{orderRig: o, poisonTopic: o.topic + ".poison"}
		r.config.Shards = shards
		r.config.Topics[r.poisonTopic] = []string{r.topic + "-stock"}
		r.publisher, _ = r.open("stock")
		test(r)
	})
}

func (r *poisonRig) queue(topic, group string) *broker.PoisonQueue {
	config := r.config
	config.Group = r.topic + "-" + group
	queue, err := broker.NewPoisonQueue(r.url, config, topic, broker.PoisonOptions{
		Unmarked:      topic == r.topic,
		ProgressGroup: config.Group + "-repair", Notice: func(text string) { r.notices += text },
	})
	require.NoError(r, err)
	return queue
}

// poison stores a dead letter of one entity for each character of uuids.
func (r *poisonRig) poison(topic, group, uuids string) {
	for uuid := range strings.SplitSeq(uuids, "") {
		msg := message.NewMessage(uuid, []byte(uuid))
		msg.Metadata = message.Metadata{
			"entity": topic, envelope.PoisonedReason: "broken", envelope.PoisonedTopic: topic,
			envelope.PoisonedSubscriber: envelope.Origin{Group: r.topic + "-" + group}.Field("test"),
		}
		require.NoError(r, r.publisher.Publish(r.poisonTopic, msg))
	}
}

func (r *poisonRig) payloads(topic, group string) (all string) {
	for letter, err := range r.queue(topic, group).List(r.Context(), nil) {
		require.NoError(r, err)
		all += string(letter.Message.Payload)
	}
	return all
}

func uuidIn(uuids string) func(broker.DeadLetter) bool {
	return func(letter broker.DeadLetter) bool { return strings.Contains(uuids, letter.Message.UUID) }
}

func TestRepairRemovesExactlyWhatItHasRequeuedOrDiscarded(t *testing.T) {
	onEveryPoisonQueue(t, 1, func(r *poisonRig) {
		ctx, queue := r.Context(), r.queue(r.poisonTopic, "stock")
		r.poison(r.topic, "mail", "m")
		r.poison(r.topic+"-gone", "stock", "g")
		r.poison(r.topic, "stock", "1234")

		arrive := sync.OnceFunc(func() { r.poison(r.topic, "stock", "5") })
		count, err := queue.Discard(ctx, func(l broker.DeadLetter) bool { arrive(); return uuidIn("25")(l) }, broker.RepairOptions{})
		require.NoError(r, err)
		require.Equal(r, 1, count)
		require.Equal(r, r.isKafka(), strings.Contains(r.notices, "no stored offsets"))
		r.notices = ""
		require.Equal(r, "mg1345", r.payloads(r.poisonTopic, "stock"))
		require.NotContains(r, r.notices, "no stored offsets")
		require.Equal(r, r.isKafka(), strings.Contains(r.notices, "expires at"))

		if r.isKafka() {
			r.checkTargetMustRead()
		}
		_, err = queue.Requeue(ctx, uuidIn("mg145"), broker.RepairOptions{Confirm: func(plan broker.RepairPlan) error {
			require.Equal(r, 2, plan.Refused)
			return nil
		}})
		require.ErrorIs(r, err, broker.ErrDeadLettersStay)
		require.Equal(r, "mg3", r.payloads(r.poisonTopic, "stock"))
		if !r.isKafka() {
			mistaken, err := broker.NewPoisonQueue(r.url, r.config, r.topic, broker.PoisonOptions{})
			require.NoError(r, err)
			_, err = mistaken.Discard(ctx, nil, broker.RepairOptions{})
			require.ErrorContains(r, err, "no dead letters")
		}
		require.Equal(r, "145", r.payloads(r.topic, "stock"))

		_, err = r.queue(r.topic+"-gone", "stock").Discard(ctx, nil, broker.RepairOptions{})
		require.ErrorContains(r, err, "there is no")
		misspelled, err := broker.NewPoisonQueue(r.url, broker.Config{Group: r.topic + "-stokc"}, r.poisonTopic, broker.PoisonOptions{})
		require.NoError(r, err)
		_, err = misspelled.Discard(ctx, nil, broker.RepairOptions{})
		require.ErrorContains(r, err, "stokc")

		if r.isKafka() {
			r.checkOtherReaderIsProtected()
		} else {
			require.Empty(r, r.payloads(r.topic, "mail"))
			r.checkSlowQueueIsNotEmpty()
		}
	})
}

// Neither service's own group reads a topic, so Kafka does not know those groups.
func TestOneRepairCoversAServicesGroupsAndSparesAServiceWithALongerName(t *testing.T) {
	onEveryPoisonQueue(t, 1, func(r *poisonRig) {
		failIn := func(service, group string) <-chan *message.Message {
			_, root := r.open(service)
			subscriber, err := root.ForGroup(r.topic + "-" + group)
			require.NoError(r, err)
			messages := r.subscribe(r.Context(), subscriber)
			msg := r.receive(messages)
			letter := message.NewMessage(service, []byte(service))
			letter.Metadata = message.Metadata{
				"entity": service, envelope.PoisonedReason: "broken", envelope.PoisonedTopic: r.topic,
				envelope.PoisonedSubscriber: envelope.OriginFrom(msg.Context()).Field("test"),
			}
			require.NoError(r, r.publisher.Publish(r.poisonTopic, letter))
			msg.Ack()
			return messages
		}
		_, shop := r.open("shop")
		require.NoError(r, shop.InitializePoisonTopic(r.poisonTopic))
		event := message.NewMessage("1", nil)
		event.Metadata.Set("entity", "a")
		require.NoError(r, r.publisher.Publish(r.topic, event)) // It waits under the names in Config.Topics.
		failIn("shop-eu", "mail")
		ours := failIn("shop", "stock")

		queue, err := broker.NewPoisonQueue(r.url, r.config, r.poisonTopic, broker.PoisonOptions{})
		require.NoError(r, err)
		count, err := queue.Requeue(r.Context(), nil, broker.RepairOptions{AllGroups: r.isKafka()})
		require.ErrorIs(r, err, broker.ErrDeadLettersStay)
		require.Equal(r, 1, count)
		requeued := r.receive(ours)
		require.Equal(r, "shop", requeued.UUID)
		requeued.Ack()
		var left []string
		for letter, err := range queue.List(r.Context(), nil) {
			require.NoError(r, err)
			left = append(left, letter.Message.UUID)
		}
		require.Equal(r, []string{"shop-eu"}, left)
	})
}

func TestRepairLeavesADurableStateInEveryShard(t *testing.T) {
	onEveryPoisonQueue(t, orderShards, func(r *poisonRig) {
		for entity := range strings.SplitSeq("abcdefgh", "") {
			r.poison(entity, "stock", entity)
		}
		_, err := r.queue(r.poisonTopic, "stock").Discard(r.Context(), uuidIn("a"), broker.RepairOptions{})
		require.NoError(r, err)
		r.notices = ""
		require.Len(r, r.payloads(r.poisonTopic, "stock"), 7)
		if r.isKafka() {
			require.NotContains(r, r.notices, "no stored offsets", "untouched partitions get an offset too")
			return
		}
		queue, err := broker.NewPoisonQueue(r.url, r.config, r.poisonTopic, broker.PoisonOptions{AMQPMarshaler: onlyPersistent{}})
		require.NoError(r, err)
		for letter, err := range queue.List(r.Context(), nil) {
			require.NoError(r, errors.Join(err, letter.Err))
		}
	})
}

// onlyPersistent refuses a message that a classic queue would lose in a restart of the broker.
type onlyPersistent struct{ amqpshard.Marshaler }

func (m onlyPersistent) Unmarshal(d amqp.Delivery) (*message.Message, error) {
	if d.DeliveryMode != amqp.Persistent {
		return nil, errors.New("the message is transient")
	}
	return m.Marshaler.Unmarshal(d)
}

// checkTargetMustRead ends with an offset for the group, which makes it a reader.
func (r *poisonRig) checkTargetMustRead() {
	_, err := r.queue(r.poisonTopic, "stock").Requeue(r.Context(), uuidIn("1"), broker.RepairOptions{})
	require.ErrorContains(r, err, "does not read it")
	admin, err := sarama.NewClusterAdmin(strings.Split(strings.TrimPrefix(r.url, "kafka://"), ","), sarama.NewConfig())
	require.NoError(r, err)
	_, err = admin.AlterConsumerGroupOffsets(r.config.Group, map[string]map[int32]sarama.OffsetAndMetadata{r.topic: {0: {}}}, nil)
	require.NoError(r, errors.Join(err, admin.Close()))
}

func (r *poisonRig) checkOtherReaderIsProtected() {
	_, err := r.queue(r.topic, "mail").Discard(r.Context(), nil, broker.RepairOptions{}) // This stores a group's offsets.
	require.NoError(r, err)
	queue := r.queue(r.poisonTopic, "stock")
	_, err = queue.Requeue(r.Context(), uuidIn("3"), broker.RepairOptions{})
	require.ErrorContains(r, err, r.topic+"-mail")
	_, err = queue.Requeue(r.Context(), uuidIn("3"), broker.RepairOptions{AllGroups: true})
	require.NoError(r, err)
	require.Equal(r, "3", r.payloads(r.topic, "mail"))
}

func (r *poisonRig) checkSlowQueueIsNotEmpty() {
	var hasMisreported atomic.Bool
	r.config.WatermillClients = false
	r.config.RabbitMQ = func(c *amqpshard.Config) {
		c.Connection.Dial = func(network, address string) (net.Conn, error) {
			conn, err := net.Dial(network, address)
			return &slowQueue{Conn: conn, reports: 4, hasMisreported: &hasMisreported}, err
		}
	}
	require.Equal(r, "mg3", r.payloads(r.poisonTopic, "stock"))
	require.True(r, hasMisreported.Load(), "the queue was never reported as empty")
}

// slowQueue makes the first shard report no messages and no consumers, as a quorum queue does that responds too late.
type slowQueue struct {
	net.Conn
	reports        int
	hasMisreported *atomic.Bool
}

func (s *slowQueue) Read(p []byte) (int, error) {
	const declareOK, counts = "\x00\x32\x00\x0b", 8
	n, err := s.Conn.Read(p)
	_, report, _ := bytes.Cut(p[:n], []byte(declareOK))
	if _, rest, _ := bytes.Cut(report, []byte(".000")); len(rest) >= counts && s.reports > 0 {
		s.reports--
		s.hasMisreported.Store(true)
		clear(rest[:counts])
	}
	return n, err
}
