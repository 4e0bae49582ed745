package kafkashard_test

import (
	"encoding/hex"
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

var _ kafka.MarshalerUnmarshaler = kafkashard.Marshaler{}

func header(key, value string) *sarama.RecordHeader {
	return &sarama.RecordHeader{Key: []byte(key), Value: []byte(value)}
}

func TestUnmarshal(t *testing.T) {
	t.Parallel()
	written := time.Date(2026, 5, 4, 3, 2, 1, 987e6, time.FixedZone("", 7200))
	place := message.Metadata{
		kafkashard.PartitionMetadata: "3",
		kafkashard.OffsetMetadata:    "41",
		ordering.PublishedAtMetadata: "2026-05-04T01:02:01.987Z",
	}
	for name, test := range map[string]struct {
		record   sarama.ConsumerMessage
		uuid     string
		payload  string
		metadata message.Metadata // besides place
	}{
		"ours": {
			record: sarama.ConsumerMessage{
				Key: []byte("sku-1"), Value: []byte("{}"),
				Headers: []*sarama.RecordHeader{header(kafka.UUIDHeaderKey, "u1"), header(ordering.PartitionKeyMetadata, "sku-1"), header("a", "b")},
			},
			uuid: "u1", payload: "{}",
			metadata: message.Metadata{ordering.PartitionKeyMetadata: "sku-1", "a": "b"},
		},
		"foreign with a key": {
			record:   sarama.ConsumerMessage{Key: []byte("sku-1"), Value: []byte("x")},
			payload:  "x",
			metadata: message.Metadata{ordering.PartitionKeyMetadata: "sku-1"},
		},
		"key header wins": {
			record: sarama.ConsumerMessage{
				Key:     []byte("other"),
				Headers: []*sarama.RecordHeader{header(ordering.PartitionKeyMetadata, "sku-1")},
			},
			metadata: message.Metadata{ordering.PartitionKeyMetadata: "sku-1"},
		},
		"tombstone":    {record: sarama.ConsumerMessage{Key: []byte("k")}, metadata: message.Metadata{ordering.PartitionKeyMetadata: "k"}},
		"empty value":  {record: sarama.ConsumerMessage{Value: []byte{}}},
		"nothing":      {},
		"binary key":   {record: sarama.ConsumerMessage{Key: []byte{0xff, 0}}},
		"empty key":    {record: sarama.ConsumerMessage{Key: []byte{}}},
		"key too long": {record: sarama.ConsumerMessage{Key: []byte(strings.Repeat("k", ordering.MaxKeyLength+1))}},
		"binary headers": {
			record: sarama.ConsumerMessage{Headers: []*sarama.RecordHeader{
				header("\xff\x00", "\x80\x00"), {Key: nil, Value: nil}, nil, header("b", "1"), header("b", "2"),
			}},
			metadata: message.Metadata{"\xff\x00": "\x80\x00", "": "", "b": "2"},
		},
		"forged place": {
			record: sarama.ConsumerMessage{Headers: []*sarama.RecordHeader{
				header(kafkashard.OffsetMetadata, "0"), header("kafkashard_other", "1"),
			}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test.record.Partition, test.record.Offset, test.record.Timestamp = 3, 41, written
			msg, err := kafkashard.Marshaler{}.Unmarshal(&test.record)
			if err != nil {
				t.Fatal(err)
			}
			if msg.UUID != test.uuid || string(msg.Payload) != test.payload || (msg.Payload == nil) != (test.record.Value == nil) {
				t.Errorf("UUID %q, payload %#v, want %q, %q", msg.UUID, msg.Payload, test.uuid, test.payload)
			}
			key, err := kafkashard.RecordKey(msg)
			if key != string(test.record.Key) || errors.Is(err, ordering.ErrNoEntity) != (key == "") {
				t.Errorf("record key %q (%v), want %q", key, err, test.record.Key)
			}
			delete(msg.Metadata, kafkashard.KeyMetadata)
			want := maps.Clone(place)
			maps.Copy(want, test.metadata)
			if !maps.Equal(msg.Metadata, want) {
				t.Errorf("metadata %q\nwant %q", msg.Metadata, want)
			}
		})
	}

	t.Run("no timestamp", func(t *testing.T) {
		t.Parallel()
		for _, none := range []time.Time{{}, time.UnixMilli(-1)} {
			msg, err := kafkashard.Marshaler{}.Unmarshal(&sarama.ConsumerMessage{Timestamp: none})
			if _, has := msg.Metadata[ordering.PublishedAtMetadata]; err != nil || has {
				t.Errorf("metadata %q, error %v", msg.Metadata, err)
			}
		}
	})
}

func TestMarshal(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("u1", []byte("payload"))
	msg.Metadata = message.Metadata{
		ordering.PartitionKeyMetadata: "sku-1",
		"reason":                      "poison",
		kafkashard.PartitionMetadata:  "3",
		kafkashard.OffsetMetadata:     "41",
		ordering.PublishedAtMetadata:  "2026-05-04T01:02:01Z",
	}
	before := time.Now()
	record, err := kafkashard.Marshaler{}.Marshal("orders", msg)
	if err != nil {
		t.Fatal(err)
	}
	headers := map[string]string{}
	for _, h := range record.Headers {
		headers[string(h.Key)] = string(h.Value)
	}
	want := map[string]string{
		kafka.UUIDHeaderKey: "u1", ordering.PartitionKeyMetadata: "sku-1", "reason": "poison",
		ordering.PublishedAtMetadata: "2026-05-04T01:02:01Z", // the first time counts
	}
	if !maps.Equal(headers, want) {
		t.Errorf("headers %q, want %q", headers, want)
	}
	if record.Topic != "orders" || encoded(t, record.Key) != "sku-1" || encoded(t, record.Value) != "payload" {
		t.Errorf("record %+v", record)
	}
	if record.Timestamp.Before(before) || record.Timestamp.After(time.Now()) {
		t.Errorf("timestamp %s", record.Timestamp)
	}

	msg.Payload = nil
	if record, err = (kafkashard.Marshaler{}).Marshal("orders", msg); err != nil || record.Value != nil {
		t.Errorf("value of a nil payload %#v, error %v", record.Value, err)
	}
	msg.Payload = message.Payload{}
	if record, err = (kafkashard.Marshaler{}).Marshal("orders", msg); err != nil || record.Value == nil {
		t.Errorf("value of an empty payload %#v, error %v", record.Value, err)
	}
	msg.Metadata.Set(kafka.UUIDHeaderKey, "u2")
	if _, err = (kafkashard.Marshaler{}).Marshal("orders", msg); err == nil {
		t.Error("reserved metadata was accepted")
	}
	for _, key := range []string{"", "\xff", strings.Repeat("k", ordering.MaxKeyLength+1)} {
		msg.Metadata = message.Metadata{ordering.PartitionKeyMetadata: key}
		if _, err = (kafkashard.Marshaler{}).Marshal("orders", msg); !errors.Is(err, ordering.ErrInvalidKey) {
			t.Errorf("key %q: %v, want ErrInvalidKey", key, err)
		}
	}
}

// For any record, Unmarshal gives a message that keeps its bytes; and a message
// with a usable key comes back as it was.
func FuzzMarshaler(f *testing.F) {
	f.Add("key", "value", "name", "header", int64(0), int64(1_777_777_777_777))
	f.Add("", "", "", "", int64(-1), int64(-1))
	f.Add("\xff\x00", "\x00", kafka.UUIDHeaderKey, "\xff", int64(1), int64(1<<62))
	f.Add("key", "value", ordering.PartitionKeyMetadata, "\xfe", int64(1), int64(0))
	f.Add("key", "value", kafkashard.OffsetMetadata, "forged", int64(1), int64(0))
	f.Fuzz(func(t *testing.T, key, value, name, content string, offset, millis int64) {
		msg, err := kafkashard.Marshaler{}.Unmarshal(&sarama.ConsumerMessage{
			Key: []byte(key), Value: []byte(value), Offset: offset, Timestamp: time.UnixMilli(millis),
			Headers: []*sarama.RecordHeader{header(name, content)},
		})
		if err != nil || msg == nil || string(msg.Payload) != value {
			t.Fatalf("record became %+v, %v", msg, err)
		}
		if got, _ := kafkashard.RecordKey(msg); got != key {
			t.Fatalf("record key %q became %q", key, got)
		}

		record, err := kafkashard.Marshaler{}.Marshal("topic", msg)
		if envelope.CheckKey(msg.Metadata.Get(ordering.PartitionKeyMetadata)) != "" {
			if !errors.Is(err, ordering.ErrInvalidKey) {
				t.Fatalf("unusable key: %v", err)
			}
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		again := &sarama.ConsumerMessage{
			Key: []byte(encoded(t, record.Key)), Value: []byte(encoded(t, record.Value)),
			Offset: offset, Timestamp: time.UnixMilli(millis),
		}
		for _, h := range record.Headers {
			again.Headers = append(again.Headers, &h)
		}
		twin, err := kafkashard.Marshaler{}.Unmarshal(again)
		// Publishing makes the partition key the record's key, and sets a time where there was none.
		msg.Metadata[kafkashard.KeyMetadata] = twin.Metadata[kafkashard.KeyMetadata]
		if msg.Metadata[ordering.PublishedAtMetadata] == "" {
			msg.Metadata[ordering.PublishedAtMetadata] = twin.Metadata[ordering.PublishedAtMetadata]
		}
		if err != nil || !twin.Equals(msg) {
			t.Fatalf("%+v became %+v (%v), payload %s", msg, twin, err, hex.EncodeToString(twin.Payload))
		}
	})
}

func encoded(t *testing.T, e sarama.Encoder) string {
	t.Helper()
	if e == nil {
		return ""
	}
	b, err := e.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}
