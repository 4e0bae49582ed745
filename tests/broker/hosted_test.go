package broker_test

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// These tests imitate hosted Kafka services with kfake, each in one respect.

func fakeKafka(t *testing.T, options ...kfake.Opt) *kfake.Cluster {
	services.SkipFakeInKafkaRow(t)
	cluster := testdb.Must(kfake.NewCluster(options...))(t)
	t.Cleanup(cluster.Close)
	return cluster
}

// failedOrder returns a dead letter of the topic "orders".
func failedOrder(entity, id string, payload []byte) *message.Message {
	msg := event(entity, id)
	msg.Payload = payload
	msg.Metadata[envelope.PoisonedReason], msg.Metadata[envelope.PoisonedTopic] = "failed", "orders"
	msg.Metadata[envelope.PoisonedSubscriber] = envelope.Origin{Group: "stock"}.Field("broker.Subscriber")
	return msg
}

// requeueAll moves the dead letters of the topic "poison" to "orders", and returns their number.
func requeueAll(t *testing.T, s server) int {
	t.Helper()
	config := broker.Config{Group: "stock", WatermillClients: s.watermill}
	queue := testdb.Must(broker.NewPoisonQueue(s.url, config, "poison", broker.PoisonOptions{ProgressGroup: "progress"}))(t)
	return testdb.Must(queue.Requeue(t.Context(), nil, broker.RepairOptions{AllGroups: true}))(t)
}

// codecs has Kafka's names in the order of their numbers in a batch.
var codecs = []string{"none", "gzip", "snappy", "lz4", "zstd"}

// pickyKafka refuses batches with other codecs than the allowed ones, as Azure Event Hubs does. Stored returns the
// codecs of the batches that it has accepted.
func pickyKafka(t *testing.T, allowed ...string) (url string, stored func() []string) {
	cluster := fakeKafka(t, kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "poison"))
	var mu sync.Mutex
	var accepted []string
	cluster.ControlKey(kmsg.Produce.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		request, _ := r.(*kmsg.ProduceRequest)
		topic := request.Topics[0] // The tests send one batch at a time.
		var batch kmsg.RecordBatch
		assert.NoError(t, batch.ReadFrom(topic.Partitions[0].Records))
		if codec := codecs[batch.Attributes&7]; slices.Contains(allowed, codec) {
			mu.Lock()
			defer mu.Unlock()
			accepted = append(accepted, codec)
			return nil, nil, false
		}
		refusal := kmsg.NewProduceResponseTopicPartition()
		refusal.ErrorCode = kerr.UnsupportedForMessageFormat.Code
		return &kmsg.ProduceResponse{Version: request.Version, Topics: []kmsg.ProduceResponseTopic{
			{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: []kmsg.ProduceResponseTopicPartition{refusal}},
		}}, nil, true
	})
	return "kafka://" + cluster.ListenAddrs()[0], func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(accepted)
	}
}

func TestURLChoosesTheCompressionOfPublishesAndRequeues(t *testing.T) {
	t.Parallel()
	for _, codec := range codecs {
		t.Run(codec, func(t *testing.T) {
			t.Parallel()
			withEachClient(t, func(t *testing.T, watermill bool) {
				url, stored := pickyKafka(t, codecs...)
				s := server{url: url + "?compression=" + codec, watermill: watermill}
				publisher, subscriber := openClients(t, s, broker.Config{Group: "stock"})
				payload := make([]byte, 1000)
				require.NoError(t, publisher.Publish("poison", failedOrder("a", "1", payload)))
				require.Equal(t, 1, requeueAll(t, s))
				require.Equal(t, []string{codec, codec}, stored())
				require.EqualValues(t, payload, receiveAndAck(t, testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)).Payload)
			})
		})
	}
}

func TestRefusedCompressionNamesTheParameter(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		url, _ := pickyKafka(t, "none")
		publisher, _ := openClients(t, server{url: url + "?compression=snappy", watermill: watermill}, broker.Config{})
		msg := event("a", "1")
		msg.Payload = make([]byte, 1000)
		err := publisher.Publish("orders", msg)
		require.ErrorContains(t, err, "compression=none")
		failed, _ := errors.AsType[*ordering.PublishError](err)
		require.Equal(t, []string{"1"}, failed.Refused)
		require.NotErrorIs(t, err, ordering.ErrInvalidMessage, "the message is not at fault")
	})
}

func TestLargeDeadLetterIsStoredByABrokerThatRefusesGzip(t *testing.T) {
	t.Parallel()
	url, stored := pickyKafka(t, "none")
	publisher, _ := openClients(t, server{url: url + "?compression=none"}, broker.Config{})
	require.NoError(t, publisher.Publish("poison", failedOrder("a", "1", make([]byte, 1_020_000))))
	require.Equal(t, []string{"none"}, stored())
}

const tooManyConnects = "[1]: Too many connects"

// guardedKafka has three brokers. Refusal returns the text with which a broker refuses a login, or "".
func guardedKafka(t *testing.T, refusal func(node int32) string, options ...kfake.Opt) (hosts string) {
	return strings.Join(guardedCluster(t, refusal, options...).ListenAddrs(), ",")
}

func guardedCluster(t *testing.T, refusal func(node int32) string, options ...kfake.Opt) *kfake.Cluster {
	cluster := fakeKafka(t, append(options, kfake.NumBrokers(3), kfake.EnableSASL(), kfake.Superuser("PLAIN", "shop", "shop"))...)
	cluster.ControlKey(kmsg.SASLAuthenticate.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		text := refusal(cluster.CurrentNode())
		if text == "" {
			return nil, nil, false
		}
		return &kmsg.SASLAuthenticateResponse{
			Version: r.GetVersion(), ErrorCode: kerr.SaslAuthenticationFailed.Code, ErrorMessage: &text,
		}, nil, true
	})
	return cluster
}

const asShop = "kafka://shop:shop@"

// fourLoginsASecond is the limit of each of Amazon MSK's smallest brokers under IAM.
func fourLoginsASecond() func(node int32) string {
	var mu sync.Mutex
	recent := map[int32][]time.Time{}
	return func(node int32) string {
		mu.Lock()
		defer mu.Unlock()
		recent[node] = slices.DeleteFunc(recent[node], func(login time.Time) bool { return time.Since(login) > time.Second })
		if len(recent[node]) == 4 {
			return tooManyConnects
		}
		recent[node] = append(recent[node], time.Now())
		return ""
	}
}

// poisonAndRequeue starts a service's clients on a new cluster, and takes messages of several partitions through the
// poison topic.
func poisonAndRequeue(t *testing.T, s server) {
	publisher, subscriber := openClients(t, s, broker.Config{Group: "stock", Shards: 3, Topics: map[string][]string{"orders": {"stock"}}})
	require.NoError(t, subscriber.InitializePoisonTopic("poison"))
	messages := testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)
	var ids []string
	for id := range strings.SplitSeq("abcdef", "") {
		require.NoError(t, publisher.Publish("poison", failedOrder(id, id, nil)))
		ids = append(ids, id)
	}
	require.Equal(t, len(ids), requeueAll(t, s))
	received := map[string]bool{}
	for len(received) < len(ids) { // A member that rejoins its group gets some again.
		received[receiveAndAck(t, messages).UUID] = true
	}
	require.Equal(t, ids, slices.Sorted(maps.Keys(received)))
}

func TestServiceStartsPublishesAndRequeuesWithFourLoginsASecond(t *testing.T) {
	t.Parallel()
	starts := 1
	if need.Long() {
		starts = 10
	}
	withEachClient(t, func(t *testing.T, watermill bool) {
		for start := range starts {
			t.Run(fmt.Sprint(start), func(t *testing.T) {
				t.Parallel()
				poisonAndRequeue(t, server{url: asShop + guardedKafka(t, fourLoginsASecond()), watermill: watermill})
			})
		}
	})
}

// loginLimit refuses all logins while it is on. It ends four seconds after its first refusal, which is later than
// sarama's own retries end.
type loginLimit struct{ isOn, hasRefused atomic.Bool }

func (l *loginLimit) refusal(int32) string {
	if !l.isOn.Load() {
		return ""
	}
	if !l.hasRefused.Swap(true) {
		time.AfterFunc(4*time.Second, func() { l.isOn.Store(false) })
	}
	return tooManyConnects
}

// Other instances use up the limit after this one has started.
func TestPublishWaitsForTheLoginLimitAndKeepsItsOrder(t *testing.T) {
	t.Parallel()
	for name, client := range map[string]struct {
		watermill       bool
		transactionalID string
	}{"own": {}, "transactional": {transactionalID: "stock"}, "watermill": {watermill: true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var limit loginLimit
			hosts := guardedKafka(t, limit.refusal, kfake.SeedTopics(4, "orders"))
			publisher, _ := openClients(t, server{url: asShop + hosts, watermill: client.watermill}, broker.Config{
				Kafka:          func(c *kafkashard.Config) { c.TransactionalID = client.transactionalID },
				WatermillKafka: func(*sarama.Config) {},
			})
			limit.isOn.Store(true)
			const entities = "abcdefgh"
			var publishing sync.WaitGroup
			for entity := range strings.SplitSeq(entities, "") {
				publishing.Go(func() {
					assert.NoError(t, publisher.Publish("orders", event(entity, "1"), event(entity, "2"), event(entity, "3")))
				})
			}
			publishing.Wait()
			require.False(t, t.Failed())
			// Sarama may already be connected to each leader, whereas franz-go publishes on connections of its own.
			if !client.watermill {
				require.True(t, limit.hasRefused.Load(), "no login was refused")
			}

			limit.isOn.Store(false)
			_, subscriber := openClients(t, server{url: asShop + hosts}, broker.Config{Group: "stock"})
			messages := testdb.Must(subscriber.Subscribe(t.Context(), "orders"))(t)
			received := map[string]string{}
			for range 3 * len(entities) {
				msg := receiveAndAck(t, messages)
				received[msg.Metadata["entity"]] += msg.UUID
			}
			for entity, ids := range received {
				require.Equal(t, "123", ids, entity)
			}
		})
	}
}

// The publisher has a connection to only one broker, which stores its part of the call at once. The client gives up on the
// other records, because it cannot log in for them or for metadata.
func TestPublishRepeatsOnlyTheRecordsThatTheLoginLimitHasStopped(t *testing.T) {
	t.Parallel()
	const partitions, entities = 6, 40
	var limit loginLimit
	cluster := guardedCluster(t, limit.refusal, kfake.SeedTopics(partitions, "orders"))
	for partition := range int32(partitions) {
		require.NoError(t, cluster.MoveTopicPartition("orders", partition, partition%3))
	}
	cluster.ControlKey(kmsg.Metadata.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		cluster.KeepControl()
		if limit.isOn.Load() {
			return nil, errors.New("the connection is lost"), true
		}
		return nil, nil, false
	})
	giveUpSoon := func(c *kafkashard.Config) {
		c.Options = append(c.Options, kgo.MetadataMinAge(10*time.Millisecond),
			kgo.RetryBackoffFn(func(int) time.Duration { return 10 * time.Millisecond }))
	}
	publisher, _ := openClients(t, server{url: asShop + strings.Join(cluster.ListenAddrs(), ",")}, broker.Config{Kafka: giveUpSoon})
	require.NoError(t, publisher.Publish("orders", event("first", "1")))

	var messages []*message.Message
	for entity := range entities {
		messages = append(messages, event(fmt.Sprint(entity), "1"))
	}
	limit.isOn.Store(true)
	require.NoError(t, publisher.Publish("orders", messages...))
	require.True(t, limit.hasRefused.Load(), "no login was refused")
	var stored int64
	for _, partition := range cluster.PartitionInfos("orders") {
		stored += partition.HighWatermark
	}
	require.EqualValues(t, 1+entities, stored, "a record is not stored exactly once")
}

func TestWrongPasswordIsNotRetriedLikeTheLoginLimit(t *testing.T) {
	t.Parallel()
	withEachClient(t, func(t *testing.T, watermill bool) {
		var logins atomic.Int32
		hosts := guardedKafka(t, func(int32) string {
			if logins.Add(1) <= 3 {
				return tooManyConnects
			}
			return "[1]: Access denied"
		})
		_, _, err := broker.Open(asShop+hosts, broker.Config{WatermillClients: watermill}, nil)
		require.ErrorContains(t, err, "Access denied")
		require.LessOrEqual(t, logins.Load(), int32(3+4*3), "sarama itself tries each broker four times")
	})
}

func TestInstanceStartsUnderTheLoginLimitWhileTheFirstAddressIsSilent(t *testing.T) {
	t.Parallel()
	silent := testdb.Must(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))(t) // It never accepts.
	t.Cleanup(func() { _ = silent.Close() })
	const refusals = 6
	var logins atomic.Int32
	hosts := guardedKafka(t, func(int32) string {
		if logins.Add(1) <= refusals {
			return tooManyConnects
		}
		return ""
	}, kfake.SeedTopics(1, "orders"))
	publisher, _ := openClients(t, server{url: asShop + silent.Addr().String() + "," + hosts}, broker.Config{Group: "stock"})
	require.NoError(t, publisher.Publish("orders", event("a", "1")))
	require.Greater(t, logins.Load(), int32(refusals), "the instance has not met the login limit")
}
