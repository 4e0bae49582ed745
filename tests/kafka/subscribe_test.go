package kafka_test

import (
	"context"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// B57: records of other clients, whatever they hold, are delivered, and the partition goes on.
func TestForeignRecordsB57(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	partition := int32(ordering.Shard("a", 4))
	require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
	client, err := kgo.NewClient(kgo.SeedBrokers(config.Brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	require.NoError(t, err)
	defer client.Close()
	require.NoError(t, client.ProduceSync(t.Context(),
		&kgo.Record{Topic: topic, Partition: partition},
		&kgo.Record{Topic: topic, Partition: partition, Key: []byte("sku-1"), Value: []byte("\xff\x00")},
		&kgo.Record{
			Topic: topic, Partition: partition, Key: []byte("\xff"), Value: []byte("v"),
			Headers: []kgo.RecordHeader{{Key: "h", Value: []byte("\x80\x00")}, {Key: "", Value: nil}},
		},
	).FirstErr())
	require.NoError(t, publisher(t, config).Publish(topic, event("a", "last")))

	got := take(t, subscribe(t, config, topic), 4)
	require.Equal(t, []string{"", "\xff\x00", "v", "last"}, payloads(got))
	require.NotContains(t, got[0].Metadata, ordering.PartitionKeyMetadata)
	require.Equal(t, "sku-1", got[1].Metadata.Get(ordering.PartitionKeyMetadata))
	require.NotContains(t, got[2].Metadata, ordering.PartitionKeyMetadata)
	require.Equal(t, "\x80\x00", got[2].Metadata.Get("h"))
}

// V24: a handler that hangs was never ended, its partition stood still, and nothing said so.
func TestHandlerHangsV24(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.HandlerTimeout = 200 * time.Millisecond
	log := &lines{}
	sub, err := kafkashard.NewSubscriber(config, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil))))
	require.NoError(t, err)
	defer sub.Close() //nolint:errcheck // it returns nil
	require.NoError(t, publisher(t, config).Publish(topic, series("a", 2)...))
	messages, err := sub.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	hangs := receive(t, messages)
	select {
	case <-hangs.Context().Done():
	case <-time.After(patience):
		require.FailNow(t, "the handler is not ended")
	}
	require.ErrorIs(t, context.Cause(hangs.Context()), prefetch.ErrTimeout)
	require.Equal(t, 1, log.count(prefetch.ErrTimeout.Error()))
	hangs.Nack()
	require.Equal(t, []string{"1", "2"}, payloads(take(t, messages, 2)))
}

// A partition whose handler is slow does not hold up others, and is read no further than its memory
// allows. Later it goes on.
func TestSlowPartition(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	pub := publisher(t, config)
	const large = 50
	for n := range large { // more than twice what waits here
		require.NoError(t, pub.Publish(topic, event("a", strconv.Itoa(n)+strings.Repeat(" ", 200_000))))
	}
	messages := subscribe(t, config, topic)
	slow := receive(t, messages)
	for n := range 20 {
		require.NoError(t, pub.Publish(topic, event("c", strconv.Itoa(n)))) // it has another partition
		require.Equal(t, strconv.Itoa(n), payloads(take(t, messages, 1))[0])
	}
	slow.Ack()
	for n := 1; n < large; n++ {
		require.Equal(t, strconv.Itoa(n), strings.TrimSpace(payloads(take(t, messages, 1))[0]))
	}
}

// More instances than partitions: one that has none says so, once.
func TestInstanceStandsBy(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	config.Shards = 1
	log, instances := &lines{}, make([]*kafkashard.Subscriber, 2)
	for i := range instances {
		sub, err := kafkashard.NewSubscriber(config, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil))))
		require.NoError(t, err)
		defer sub.Close() //nolint:errcheck // it returns nil
		_, err = sub.Subscribe(t.Context(), topic)
		require.NoError(t, err)
		instances[i] = sub
	}
	require.Eventually(t, func() bool { return log.count("stands by") > 0 }, patience, 50*time.Millisecond)
	for _, sub := range instances {
		require.NoError(t, sub.Ready(t.Context()))
	}
	require.Equal(t, 1, log.count("stands by"))
}

// The only instance is killed and started again. The log said that others have all partitions.
func TestKilledInstanceComesBack(t *testing.T) {
	t.Parallel()
	config, topic := config(t), unique("topic")
	pub := publisher(t, config)
	require.NoError(t, pub.Publish(topic, event("a", "1")))
	killed := config
	killed.Options = append(slices.Clip(config.Options), kgo.InstanceID("a")) // with it Close does not leave the group
	sub, err := kafkashard.NewSubscriber(killed, nil)
	require.NoError(t, err)
	messages, err := sub.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	receive(t, messages).Nack()
	require.NoError(t, sub.Close())

	log := &lines{}
	again, err := kafkashard.NewSubscriber(config, watermill.NewSlogLogger(slog.New(slog.NewTextHandler(log, nil))))
	require.NoError(t, err)
	defer again.Close() //nolint:errcheck // it returns nil
	messages, err = again.Subscribe(t.Context(), topic)
	require.NoError(t, err)
	receive(t, messages).Ack()
	require.Equal(t, 1, log.count("one that was killed keeps them until its session ends"))
	require.Zero(t, log.count("stands by"))
}

// lines is a log.
type lines struct {
	mu   sync.Mutex
	text []byte
}

func (l *lines) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text = append(l.text, line...)
	return len(line), nil
}

func (l *lines) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(string(l.text), text)
}

// With kgo.InstanceID (KIP-345) a subscriber is a member for each topic, and they must not shut
// each other out. Its successor has the partitions at once.
func TestInstanceID(t *testing.T) {
	t.Parallel()
	config, topics := config(t), []string{unique("topic"), unique("topic")}
	config.Options = append(config.Options, kgo.InstanceID("instance"))
	pub := publisher(t, config)
	for range 2 {
		sub := subscriber(t, config)
		for _, topic := range topics {
			require.NoError(t, pub.Publish(topic, series("a", 3)...))
			messages, err := sub.Subscribe(t.Context(), topic)
			require.NoError(t, err)
			require.Equal(t, []string{"1", "2", "3"}, payloads(take(t, messages, 3)))
		}
		require.NoError(t, sub.Close())
	}
}

// B66: while members come and go, every message is seen, and none before all
// earlier ones of its entity. The first is one of watermill-kafka's own, as in a rolling deploy.
func TestRebalanceKeepsOrder(t *testing.T) {
	t.Parallel()
	const entities = 20
	config, topic := config(t), unique("topic")
	pub := publisher(t, config)
	require.NoError(t, subscriber(t, config).SubscribeInitialize(topic))
	var mu sync.Mutex
	seen, handled, by := map[string]int{}, 0, map[int]int{}
	member := func(number int, sub message.Subscriber) {
		messages, err := sub.Subscribe(t.Context(), topic)
		require.NoError(t, err)
		go func() {
			for msg := range messages {
				mu.Lock()
				entity := msg.Metadata.Get(ordering.PartitionKeyMetadata)
				seq, err := strconv.Atoi(string(msg.Payload))
				if err != nil || seq > seen[entity]+1 {
					t.Errorf("entity %s: %s came after %d", entity, msg.Payload, seen[entity])
				}
				if seq == seen[entity]+1 {
					seen[entity], handled = seq, handled+1
					by[number]++
				}
				mu.Unlock()
				msg.Ack()
			}
		}()
	}
	sent := 0
	publishUntil := func(done func() bool) {
		t.Helper()
		for deadline := time.Now().Add(patience); ; {
			mu.Lock()
			ok := done()
			mu.Unlock()
			if ok {
				return
			}
			require.True(t, time.Now().Before(deadline), "of %d: %v", sent, by)
			sent++
			for entity := range entities {
				require.NoError(t, pub.Publish(topic, event(strconv.Itoa(entity), strconv.Itoa(sent))))
			}
		}
	}
	brokers.AwaitLeaders(t, config.Brokers, topic)
	stock, err := kafka.NewSubscriber(kafkashard.SubscriberConfig(config.Brokers, config.Group), watermill.NopLogger{})
	require.NoError(t, err)
	subs := []message.Subscriber{stock, subscriber(t, config), subscriber(t, config), subscriber(t, config)}
	for number, sub := range subs {
		member(number, sub)
		publishUntil(func() bool { return by[number] >= 100 })
		if number >= 2 {
			require.NoError(t, subs[number-2].Close())
		}
	}
	before := sent
	publishUntil(func() bool { return handled >= entities*before })
	require.Eventually(t, func() bool { mu.Lock(); defer mu.Unlock(); return handled == entities*sent }, patience, 10*time.Millisecond)
	t.Log(by)
}
