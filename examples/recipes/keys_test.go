package recipes

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

type cloudEvent struct {
	source, id string
	sequence   int // also its data
	time       time.Time
}

func (e cloudEvent) structured() *message.Message {
	return event(noID, fmt.Sprintf(
		`{"specversion":"1.0","type":"paid","subject":"7","source":%q,"id":%q,"sequence":"%03d","time":%q,"data":{"id":%d}}`,
		e.source, e.id, e.sequence, e.time.Format(time.RFC3339Nano), e.sequence))
}

func (e cloudEvent) binary(prefix string) *message.Message {
	msg := event(noID, fmt.Sprintf(`{"id":%d}`, e.sequence))
	for name, value := range map[string]string{
		"specversion": "1.0", "type": "paid", "subject": "7", "source": e.source, "id": e.id,
		"sequence": fmt.Sprintf("%03d", e.sequence), "time": e.time.Format(time.RFC3339Nano),
	} {
		msg.Metadata.Set(prefix+name, value)
	}
	return msg
}

// reserveValue writes what value reads from each message.
func reserveValue(value deduplicator.KeyFunc) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		item, err := value(msg)
		if err != nil {
			return err
		}
		msg.Payload = []byte(item)
		return reserve(msg)
	}
}

var reserveSequence = reserveValue(deduplicator.FromCloudEventAttribute("sequence"))

// Debezium's CloudEvents converter makes the id from the log position, which the rows of a snapshot share.
func TestCloudEventsThatShareAnIDArePoisoned(t *testing.T) {
	t.Parallel()
	for name, add := range map[string]func(*service){
		"one mode":   func(s *service) { s.protectWith(addCloudEvents) },
		"both modes": func(s *service) { s.protectBy(deduplicator.FromCloudEvent(), middleware.Fingerprint(eventData)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, now := newService(t, createReservations), time.Now()
			add(s)
			s.addHandler("rows", reserveSequence)
			s.run()
			row := func(number int) cloudEvent {
				return cloudEvent{"/debezium/postgresql/shop", "name:shop;lsn:5000", number, now}
			}
			s.deliver("rows", row(1).structured(), row(1).structured(), row(2).structured(), row(3).binary("ce_"))
			s.awaitValue("001", selectReservations)
			s.awaitDeadLetters(2)
		})
	}
}

// A service has copied the headers of the event that it consumed to two structured events.
func TestContentTypeOfRabbitMQDecidesOverCopiedHeaders(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.protectWith(addCloudEvents)
	s.addHandler("invoices", reserveSequence)
	s.run()

	connection := testdb.Must(amqp.Dial(s.broker.url))(t)
	defer func() { _ = connection.Close() }()
	channel := testdb.Must(connection.Channel())(t)
	const routingKey = "0.0.0.0.0.0.0.0" // of the first shard
	for _, number := range []int{0, 0, 1} {
		testdb.NoError(t, channel.PublishWithContext(t.Context(), "invoices", routingKey, false, false, amqp.Publishing{
			DeliveryMode: amqp.Persistent,
			ContentType:  "application/cloudevents+json",
			Headers:      amqp.Table{"ce-specversion": "1.0", "ce-source": "/orders", "ce-id": "cause", "order_id": "7"},
			Body:         cloudEvent{"/billing", strconv.Itoa(number), number, time.Time{}}.structured().Payload,
		}))
	}
	s.awaitValue("000 001", selectReservations)
}

func TestCloudEventsRecipe(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	entity, version, published := cloudEventExtractors()
	s.useStore(deduplicator.Open(t.Context(), s.db, deduplicator.Retention(24*time.Hour, published)))
	s.protectBy(deduplicator.FromCloudEvent(), middleware.Fingerprint(eventData))
	s.router.AddPlugin(middleware.DeleteOldKeys(s.store()))
	s.addHandler("orders", reserveSequence).AddMiddleware(s.staleRejection(entity, version))
	s.run()

	now := time.Now()
	first := cloudEvent{"/shop", "a", 9, now}
	inBase64 := event(noID, fmt.Sprintf(`{"specversion":"1.0","subject":"7","source":"/shop","id":"a","sequence":"9",
		"time":%q,"data_base64":"eyJpZCI6OX0="}`, now.Format(time.RFC3339)))
	s.deliver("orders", first.structured(), inBase64,
		first.binary("ce_"), first.binary("Ce-"), first.binary(""), first.binary("cloudEvents:"))
	testdb.Want(t, s.db, 1, "SELECT COUNT(*) FROM processed_messages")

	s.deliver("orders",
		cloudEvent{"/shop", "b", 10, now}.binary("cloudEvents_"),
		cloudEvent{"/shop", "late", 8, now}.structured(),
		cloudEvent{"/warehouse", "a", 1, now}.structured(), // An id is unique only within its source.
		cloudEvent{"/shop", "", 11, now}.binary("ce_"),     // The id in the data must not stand in.
		cloudEvent{"/shop", "old", 12, now.AddDate(0, 0, -2)}.structured(),
	)
	s.awaitValue("009 010 001", selectReservations)
	s.awaitDeadLetters(2)
}

func TestCloudEventHasTheSameDataInBothModes(t *testing.T) {
	t.Parallel()
	for binary, member := range map[string]string{
		`{"id": 7}`:       `"data": { "id":7 }`,
		`say "paid"`:      `"data": "say \"paid\""`,
		`"a JSON string"`: `"data": "a JSON string"`,
		"\x00\xff":        `"data_base64": "AP8="`,
	} {
		structured := eventData(event(noID, `{"specversion": "1.0", `+member+"}"))
		assert.Equal(t, structured, eventData(event(noID, binary)), member)
		assert.NotEqual(t, structured, eventData(event(noID, binary+"!")), member)
	}
}

func TestDebeziumRecipe(t *testing.T) {
	t.Parallel()
	for converter, tt := range map[string]struct{ format, tombstone string }{
		"plain":           {"%s", ""},
		"null":            {"%s", "null\n"},
		"Debezium Server": {"%s", "default"},
		"with schema":     {`{"schema":{"type":"struct"},"payload":%s}`, `{"schema":null,"payload":null}`},
		"schema registry": {"\x00\x00\x00\x00\x2a%s", ""},
	} {
		t.Run(converter, func(t *testing.T) {
			t.Parallel()
			s := newSQLService(t, createReservations)
			addDebezium(s.router, s.store())
			s.addHandler("orders", failingOnce(reserveValue(deduplicator.FirstOf(
				deduplicator.FromWrappedJSON("/payload/source/lsn"), deduplicator.FromWrappedJSON("/source/lsn")))))
			s.run()

			// After a crash, the connector sends the same changes with a new processing time.
			for processedAt := range 2 {
				change := func(op, field, row string, lsn int) *message.Message {
					return event(noID, fmt.Sprintf(tt.format,
						fmt.Sprintf(`{%q:{"tenant":"a",%s},"source":{"lsn":%d},"op":%q,"ts_ms":%d}`, field, row, lsn, op, processedAt)))
				}
				s.deliver("orders",
					change("r", "after", `"id":1`, 100), // The rows of a snapshot share a position.
					change("r", "after", `"id":2`, 100),
					change("r", "after", `"id":2,"region":"b"`, 100), // The extractors were not told of this column.
					change("u", "after", `"id":1`, 90),               // written before the snapshot and committed after it
					change("d", "before", `"id":2`, 120),             // A new primary key is a delete, a tombstone and a create.
					event(noID, tt.tombstone),
					change("c", "after", `"id":3`, 120),
				)
			}
			s.awaitValue("100 100 100 90 120 120", selectReservations)
			testdb.Want(t, s.db, 0, "SELECT COUNT(*) FROM held_messages")
		})
	}
}

func TestFlattenedRowIsNoTombstone(t *testing.T) {
	t.Parallel()
	for _, row := range []string{`{"id":1,"payload":null}`, `{"id":1,"schema":"a","payload":null}`, strconv.Quote("null")} {
		if isTombstone([]byte(row)) {
			t.Errorf("%s would be dropped unseen", row)
		}
	}
}

func TestProtobufEventWithItsMapInAnotherOrderIsADuplicate(t *testing.T) {
	t.Parallel()
	entry := func(name, value string) string { // Encoded messages that are joined have the entries of both.
		fields := map[string]*structpb.Value{name: structpb.NewStringValue(value)}
		return string(testdb.Must(proto.Marshal(&structpb.Struct{Fields: fields}))(t))
	}
	red, blue, size := entry("colour", "red"), entry("colour", "blue"), entry("size", "m")
	s := newService(t, createReservations)
	s.protect(middleware.Fingerprint(sortedProto(&structpb.Struct{})))
	s.addHandler("orders", reserveValue(eventID))
	s.run()
	s.deliver("orders", event("1", red+size), event("1", size+red))
	s.awaitDeadLetters(0)
	s.deliver("orders", event("1", blue+size), event("2", "no Protobuf"), event("2", "not either"))
	s.awaitDeadLetters(2)
	s.awaitValue("1 2", selectReservations)
}
