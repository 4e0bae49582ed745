package kafkashard_test

import (
	"encoding/base64"
	"maps"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// stored returns the record that a publisher with the key "order_id" writes.
func stored(t *testing.T, topic string, msg *message.Message) *sarama.ConsumerMessage {
	t.Helper()
	require.NoError(t, envelope.StampKey(topic, msg, ordering.FromMetadata("order_id")))
	sent, err := kafkashard.Marshaler{}.Marshal(topic, msg)
	require.NoError(t, err)
	record := &sarama.ConsumerMessage{Topic: topic}
	record.Key, err = sent.Key.Encode()
	require.NoError(t, err)
	for _, header := range sent.Headers {
		record.Headers = append(record.Headers, &header)
	}
	return record
}

func readWith(t *testing.T, unmarshaler kafka.Unmarshaler, record *sarama.ConsumerMessage) *message.Message {
	t.Helper()
	msg, err := unmarshaler.Unmarshal(record)
	require.NoError(t, err)
	return msg
}

func deadLetterWithKey(t *testing.T, key string) *sarama.ConsumerMessage {
	t.Helper()
	msg := readWith(t, kafkashard.Marshaler{}, &sarama.ConsumerMessage{Topic: "orders", Key: []byte(key)})
	msg.Metadata[envelope.PoisonedReason], msg.Metadata[envelope.PoisonedTopic] = "failed", "orders"
	return stored(t, "poison", msg)
}

func requeue(t *testing.T, letter *message.Message) *sarama.ConsumerMessage {
	t.Helper()
	delete(letter.Metadata, envelope.PoisonedTopic)
	letter.Metadata[envelope.PoisonedReason] = ""
	return stored(t, "orders", letter)
}

func TestRequeueKeepsTheRecordKeyUnlessItIsCorrected(t *testing.T) {
	for name, test := range map[string]struct {
		key, want  string
		correction message.Metadata
	}{
		"text":                       {"7", "7", nil},
		"binary":                     {"\xff", "\xff", nil},
		"none":                       {"", "", nil},
		"another partition key":      {"7", "8", message.Metadata{ordering.PartitionKeyMetadata: "8"}},
		"an entity for no key":       {"", "8", message.Metadata{"order_id": "8"}},
		"an entity for a binary key": {"\xff", "\xff", message.Metadata{"order_id": "8"}},
		"another record key":         {"\xff", "\xfe", message.Metadata{kafkashard.KeyMetadata: base64.StdEncoding.EncodeToString([]byte{0xfe})}},
		"a damaged mark":             {"7", "7", message.Metadata{envelope.Failed: "? ?"}},
	} {
		for _, unmarshaler := range []kafka.Unmarshaler{kafkashard.Marshaler{}, kafka.DefaultMarshaler{}} {
			letter := readWith(t, unmarshaler, deadLetterWithKey(t, test.key))
			maps.Copy(letter.Metadata, test.correction)
			require.Equal(t, test.want, string(requeue(t, letter).Key), "%s, %T", name, unmarshaler)
		}
	}
}

func TestDeadLetterOfAnotherPublisherKeepsOnlyARealKey(t *testing.T) {
	for key, want := range map[string]string{"7": "7", "\xff": "\xff", envelope.NoEntity: ""} {
		letter := readWith(t, kafkashard.Marshaler{}, &sarama.ConsumerMessage{
			Topic: "poison", Key: []byte(key),
			Headers: []*sarama.RecordHeader{{Key: []byte(envelope.PoisonedTopic), Value: []byte("orders")}},
		})
		require.Equal(t, want, string(requeue(t, letter).Key))
	}
}

func TestCopyOfARequeuedMessageHasItsOwnRecordKey(t *testing.T) {
	letter := readWith(t, kafkashard.Marshaler{}, deadLetterWithKey(t, "\xff"))
	byRepair := requeue(t, letter.Copy())
	letter.Metadata["_watermill_requeuer_retries"] = "1"
	for _, record := range []*sarama.ConsumerMessage{byRepair, stored(t, "orders", letter)} {
		require.Equal(t, "\xff", string(record.Key))
		msg := readWith(t, kafkashard.Marshaler{}, record)
		msg.Metadata["order_id"] = "8"
		for _, output := range []*message.Message{msg.Copy(), envelope.ForHandler(msg).Copy()} {
			published := stored(t, "invoices", output)
			require.Equal(t, "8", string(published.Key))
			require.NotContains(t, readWith(t, kafka.DefaultMarshaler{}, published).Metadata, envelope.Failed)
		}
	}
}

func FuzzRequeueKeepsTheRecordKey(f *testing.F) {
	f.Add("order 7")
	f.Add(" \xff")
	f.Fuzz(func(t *testing.T, key string) {
		require.Equal(t, key, string(requeue(t, readWith(t, kafka.DefaultMarshaler{}, deadLetterWithKey(t, key))).Key))
	})
}
