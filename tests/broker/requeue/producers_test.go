package requeue_test

import (
	"math/rand/v2"
	"strings"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// dice makes messages as producers in other languages send them.
type dice struct{ *rand.Rand }

func oneOf[V any](d dice, values ...V) V { return values[d.IntN(len(values))] }

func (d dice) bytes(n int) []byte {
	raw := make([]byte, n)
	for i := range raw {
		raw[i] = byte(d.Uint32())
	}
	return raw
}

func (d dice) text() string {
	return oneOf(d, "", "order.paid", "order 7", "größe=1&b", strings.Repeat("x", 255))
}

func (d dice) key() string {
	return oneOf(d, d.text(), d.text(), "\xff"+string(d.bytes(7)), strings.Repeat("long", 100))
}

func (d dice) payload() []byte { return oneOf(d, nil, []byte{}, []byte("{}"), d.bytes(d.IntN(50_000))) }

func (d dice) headers(n string, moreNames ...string) map[string]string {
	headers := map[string]string{"n": n}
	for _, name := range append(moreNames, "entity", "trace", "größe", "_watermill_message_uuid", ordering.PartitionKeyMetadata) {
		if d.IntN(2) == 0 {
			headers[name] = d.key()
		}
	}
	switch d.IntN(10) {
	case 0: // With the other headers, this leaves less of an AMQP frame than a long reason needs.
		headers["large"] = strings.Repeat("x", 124_500)
	case 1: // The producer is a handler that has published a copy of its input.
		headers[ordering.PartitionKeyMetadata], headers["ordering_handled"] = "customer", "customer"
		fallthrough
	case 2:
		headers[ordering.PublishedAtMetadata] = "2026-05-04T01:02:01Z"
	}
	return headers
}

func (d dice) record(topic, n string) *kgo.Record {
	record := &kgo.Record{Topic: topic, Key: oneOf(d, nil, []byte(d.key()), []byte(d.key())), Value: d.payload()}
	for name, value := range d.headers(n, "CC", "BCC", "", "x-death", strings.Repeat("name", 100)) {
		record.Headers = append(record.Headers, kgo.RecordHeader{Key: name, Value: []byte(value)})
	}
	return record
}

func (d dice) publishing(n string) amqp.Publishing {
	p := amqp.Publishing{
		Body: d.payload(), MessageId: d.text(), Type: d.text(), CorrelationId: d.text(), ReplyTo: d.text(), AppId: d.text(),
		ContentType: d.text(), ContentEncoding: d.text(), Timestamp: oneOf(d, time.Time{}, time.Unix(1_700_000_000, 0)),
		Expiration: oneOf(d, "", "3600000"),
		Headers: oneOf(d, amqp.Table{}, amqp.Table{"CC": []any{"audit"}},
			amqp.Table{"version": d.Int64(), "raw": d.bytes(4), "none": nil, "nested": amqp.Table{"a": true}}),
	}
	for name, value := range d.headers(n) {
		p.Headers[name] = value
	}
	return p
}
