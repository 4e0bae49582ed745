package poisoned_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// incident is dead letters whose UUIDs sort in the order of failure, and whose payloads cannot be compressed.
type incident struct {
	first, count int
	perOrder     int // how many consecutive ones have one key
	bytes        int
}

func (r *rig) store(in incident) {
	r.Helper()
	random := rand.NewChaCha8([32]byte{})
	var batch []*message.Message
	for i, end := in.first, in.first+in.count; i < end; i++ {
		msg := r.failed(event(fmt.Sprintf("event-%06d", i), fmt.Sprint("order-", i/in.perOrder)))
		msg.Payload = make([]byte, in.bytes)
		_, _ = random.Read(msg.Payload)
		if batch = append(batch, msg); len(batch) == 100 || len(batch)*in.bytes >= 1<<20 || i == end-1 {
			require.NoError(r, r.publisher.Publish(r.poisonTopic, batch...))
			batch = nil
		}
	}
}

// requireFirstCopiesInOrder checks that the topic has count different messages, and returns the number of further copies.
func (r *rig) requireFirstCopiesInOrder(count int) (copies int) {
	r.Helper()
	letters, seen, last := r.list(r.topic), map[string]bool{}, map[string]string{}
	for _, letter := range letters {
		if uuid := letter.Message.UUID; !seen[uuid] {
			require.Less(r, last[letter.Key], uuid, "the order of %s", letter.Key)
			seen[uuid], last[letter.Key] = true, uuid
		}
	}
	require.Equal(r, count, len(seen))
	return len(letters) - count
}

// The limit includes connecting and finding the queues.
func TestDeadLettersShareRoundTripsAlthoughKeysRepeat(t *testing.T) {
	on(t, []setUp{quorumOn4, kafka}, func(r *rig) {
		const count = 900
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: 1, perOrder: 3, bytes: 950_000}) // It must not slow the others down.
		r.store(incident{first: 1, count: count - 1, perOrder: 3})
		far := r.newLink(10*time.Millisecond, 0)
		r.runPoisonedCommand("requeue", "--all", "--yes", "--url", far.url)
		require.Positive(r, far.trips.Load(), "the command has not used the slow link")
		require.Less(r, int(far.trips.Load()), count/2)
		require.Zero(r, r.requireFirstCopiesInOrder(count))
		require.Empty(r, r.joinedUUIDs(r.poisonTopic))
	})
}

func TestRequeueNeedsFewChannels(t *testing.T) {
	on(t, []setUp{shardsOn4, {services.AMQP4, watermillClients}}, func(r *rig) {
		const count = 150
		r.createTopics(r.topic, r.poisonTopic)
		address := r.user(`.*`, `.*`, `.*`)
		user := testdb.Must(url.Parse(address))(r).User.Username()
		r.manage(http.MethodPut, "user-limits/"+user+"/max-channels", `{"value":10}`)
		limited := r.service("stock", address)
		toAll := broker.RepairOptions{
			AllGroups: true, Correct: func(msg *message.Message) { delete(msg.Metadata, envelope.PoisonedSubscriber) },
		}
		for i, run := range []struct {
			options broker.PoisonOptions
			repair  broker.RepairOptions
		}{{}, {repair: toAll}, {broker.PoisonOptions{Publisher: limited.publisher}, toAll}} {
			r.store(incident{first: i * count, count: count, perOrder: 1})
			queue := limited.queue(r.poisonTopic, run.options)
			require.Equal(r, count, testdb.Must(queue.Requeue(r.Context(), nil, run.repair))(r))
		}
		require.Zero(r, r.requireFirstCopiesInOrder(3*count))
	})
}

// A marshaler makes the repair use Watermill's publisher.
var throughWatermill = broker.PoisonOptions{AMQPMarshaler: amqpshard.Marshaler{}}

func TestBatchStaysIfItsQueueIsDeletedDuringTheRequeue(t *testing.T) {
	on(t, []setUp{{services.AMQP4, config}}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: 8, perOrder: 1})
		ch := r.channel()
		requeued, err := r.queue(r.poisonTopic, throughWatermill).Requeue(r.Context(), nil, broker.RepairOptions{
			Report: func(broker.DeadLetter, error) {
				testdb.Must(ch.QueueDelete(r.reader(r.topic).Queue, false, false, false))(r)
			},
		})
		require.ErrorIs(r, err, amqpshard.ErrNoGroup)
		require.Equal(r, 1, requeued)
		require.Len(r, r.list(r.poisonTopic), 7)
	})
}

func TestRequeueThroughWatermillNamesAMissingPermission(t *testing.T) {
	on(t, []setUp{{services.AMQP4, watermillClients}}, func(r *rig) {
		r.createAndPoison1234()
		limited := r.service("stock", r.user(`.*`, `^amq\.default$`, `.*`))
		_, err := limited.poisonQueue().Requeue(r.Context(), nil, broker.RepairOptions{})
		require.ErrorContains(r, err, "ACCESS_REFUSED")
		require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestRecordRefusedInABatchHoldsBackOnlyItsKey(t *testing.T) {
	on(t, []setUp{kafka, {services.Kafka, watermillClients}}, func(r *rig) {
		require.NoError(r, r.admin().CreateTopic(r.topic, &sarama.TopicDetail{
			NumPartitions: shards, ReplicationFactor: 1, ConfigEntries: map[string]*string{"max.message.bytes": new("20000")},
		}, false))
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: 31, perOrder: 3})
		r.store(incident{first: 31, count: 1, perOrder: 3, bytes: 30_000})
		r.store(incident{first: 32, count: 28, perOrder: 3})

		_, err := r.poisonQueue().Requeue(r.Context(), nil, broker.RepairOptions{})
		require.ErrorIs(r, err, broker.ErrDeadLettersStay)
		require.Equal(r, "event-000031event-000032", r.joinedUUIDs(r.poisonTopic))
		require.Contains(r, r.poisonedFails("requeue", "--all", "--yes"), "raise the topic's max.message.bytes")

		shorten := broker.RepairOptions{Correct: func(msg *message.Message) { msg.Payload = nil }}
		_, err = r.poisonQueue().Requeue(r.Context(), nil, shorten)
		require.NoError(r, err)
		require.Zero(r, r.requireFirstCopiesInOrder(60))
	})
}

func TestQueueThatFillsUpInABatchKeepsEachKeysOrder(t *testing.T) {
	t.Parallel()
	t.Run("own", func(t *testing.T) { testQueueThatFillsUp(t, broker.PoisonOptions{}) })
	t.Run("Watermill", func(t *testing.T) { testQueueThatFillsUp(t, throughWatermill) })
}

func testQueueThatFillsUp(t *testing.T, publishing broker.PoisonOptions) {
	on(t, []setUp{{services.AMQP, config}, {services.AMQP4, config}}, func(r *rig) {
		const count = 24
		r.policy("full", "^orders_stock$", lowestPriority, `{"max-length":10,"overflow":"reject-publish"}`)
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: count, perOrder: 3})

		// After the first refusal the queue has room again, so a later message of that key could overtake.
		arrived, ch := map[string][]string{}, r.channel()
		consume := func() {
			for {
				d, isDelivered, err := ch.Get(r.reader(r.topic).Queue, true)
				if require.NoError(r, err); !isDelivered {
					return
				}
				order := fmt.Sprint(d.Headers["order_id"])
				arrived[order] = append(arrived[order], fmt.Sprint(d.Headers["event_id"]))
			}
		}
		options := broker.RepairOptions{Report: func(_ broker.DeadLetter, err error) {
			if err != nil {
				consume()
			}
		}}
		requeued, err := r.queue(r.poisonTopic, publishing).Requeue(r.Context(), nil, options)
		require.ErrorIs(r, err, broker.ErrDeadLettersStay)
		require.Greater(r, requeued, 10)
		consume()
		require.Equal(r, count-requeued, r.requeueAll())
		consume()
		require.Len(r, arrived, count/3)
		for _, events := range arrived {
			require.IsIncreasing(r, events)
			require.Len(r, events, 3)
		}
	})
}

func TestScatteredRemovalsFillTheProgressWithoutDuplicates(t *testing.T) {
	skipUnlessLong(t)
	on(t, []setUp{kafka}, func(r *rig) {
		const count = 80_000
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: count, perOrder: 1})
		random := rand.New(rand.NewPCG(1, 0))
		var chosen []string
		for i := 0; i < count; i += 1 + random.IntN(16) {
			chosen = append(chosen, fmt.Sprintf("event-%06d", i))
		}
		_, err := r.poisonQueue().Requeue(r.Context(), func(letter broker.DeadLetter) bool {
			_, isChosen := slices.BinarySearch(chosen, letter.Message.UUID)
			return isChosen
		}, broker.RepairOptions{})
		require.ErrorContains(r, err, "cannot record more gaps")
		r.requeueAll()
		require.Zero(r, r.requireFirstCopiesInOrder(count))
	})
}
