package deduplicator_test

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"strings"
	"testing"
	"time"
	"unicode/utf16"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

var headerValue = deduplicator.FromMetadata("value")

func withPayload(payload string) *message.Message { return message.NewMessage("uuid", []byte(payload)) }

func withHeader(value string) *message.Message {
	msg := withPayload("")
	msg.Metadata.Set("value", value)
	return msg
}

func inUTF16(text string, order binary.AppendByteOrder) string {
	var encoded []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		encoded = order.AppendUint16(encoded, unit)
	}
	return string(encoded)
}

// wantError checks that err is of the given kind, mentions the phrase, and does not reveal the word "secret".
func wantError(t *testing.T, err, kind error, phrase string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), phrase) || strings.Contains(err.Error(), "secret") {
		t.Errorf("got error %v, want %q mentioning %q", err, kind, phrase)
	}
}

var wrappedPayloads = []struct{ form, payload, field string }{
	{"byte order mark", "\ufeff" + `{"id":7}`, "id"},
	{"UTF-16", inUTF16("\ufeff"+`{"id":7}`, binary.LittleEndian), "id"},
	{"UTF-16", inUTF16("\ufeff"+`{"id":7}`, binary.BigEndian), "id"},
	{"UTF-16", inUTF16(`{"id":7}`, binary.LittleEndian), "id"},
	{"UTF-16", inUTF16(`{"id":7}`, binary.BigEndian), "id"},
	{"Schema Registry", "\x00\x00\x00\x00\x7b" + `{"id":7}`, "id"},
	{"inside a string", `"{\"id\":7}"`, "id"},
	{"inside a string", `{"Type":"Notification","Message":" {\"id\":\"7\"}\n"}`, "/Message/id"},
	{"inside a string", `{"data_base64":"eyJpZCI6N30="}`, "/data_base64/id"},
}

func TestWrappedJSONIsReadOnlyOnRequest(t *testing.T) {
	t.Parallel()
	for _, tt := range wrappedPayloads {
		t.Run(tt.form, func(t *testing.T) {
			t.Parallel()
			msg := withPayload(tt.payload)
			checkKey(t, deduplicator.FromWrappedJSON(tt.field), msg, "7")

			_, err := deduplicator.FromJSON(tt.field)(msg)
			wantError(t, err, deduplicator.ErrNoKey, tt.form)
			wantError(t, err, deduplicator.ErrNoKey, "FromWrappedJSON")

			// A service with this key function has already stored the fallback.
			checkKey(t, deduplicator.FirstOf(deduplicator.FromJSON(tt.field), deduplicator.FromUUID()), msg, "uuid")
		})
	}
}

func TestJSONErrorsNameTheForm(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ phrase, payload, field string }{
		{"tombstone", "", "id"},
		{"blank", " \n", "id"},
		{"truncated", `{"id":"secret`, "id"},
		{"gzip", "\x1f\x8b\x08secret", "id"},
		{"XML", "<id>secret</id>", "id"},
		{"base64", "eyJpZCI6N30=", "id"},
		{"Avro or Protobuf in a Schema Registry frame", "\x00\x00\x00\x00\x01\x0csecret", "id"},
		{"Avro or Protobuf in a Schema Registry frame", "\x00\x00\x00\x00\x012\x0csecret", "id"},
		{"binary", "\x0a\x06secret", "id"},
		{"at byte 2", `{'id':'secret'}`, "id"},
		{"Kafka Connect", `{"schema":null,"payload":{"id":7}}`, "id"},
		{"SNS", `{"TopicArn":"secret","Message":"{}"}`, "id"},
		{`"orderId"`, `{"orderId":7,"secret":1}`, "order_id"},
		{"JSON Pointer", `{"order":{"id":7}}`, "order.id"},
		{"an array", `[{"id":7}]`, "id"},
		{"an object", `{"id":{"$oid":"secret"}}`, "id"},
		{"parent is null", `{"after":null}`, "/after/id"},
		{"UTF-8", "{\"id\":\"caf\xe9\"}", "id"},
	} {
		for _, key := range []deduplicator.KeyFunc{deduplicator.FromJSON(tt.field), deduplicator.FromWrappedJSON(tt.field)} {
			_, err := key(withPayload(tt.payload))
			wantError(t, err, deduplicator.ErrNoKey, tt.phrase)
		}
	}

	_, err := deduplicator.FromWrappedJSON("id")(withPayload("{\"id\":1}\n{\"id\":2}\n"))
	wantError(t, err, deduplicator.ErrNoKey, "one event per message")
}

func TestAdviceToPointIntoAnArraySaysToSplitABatch(t *testing.T) {
	t.Parallel()
	const advice = "split a batch of events"
	for field, payload := range map[string]string{
		"id": `[{"id":7},{"id":8}]`, "/events/id": `{"events":[{"id":7},{"id":8}]}`, "ids": `{"ids":[7,8]}`,
	} {
		for _, key := range []deduplicator.KeyFunc{deduplicator.FromJSON(field), deduplicator.FromWrappedJSON(field)} {
			_, err := key(withPayload(payload))
			wantError(t, err, deduplicator.ErrNoKey, advice)
		}
		if _, err := deduplicator.TimeFromJSON(field)(withPayload(payload)); err == nil || !strings.Contains(err.Error(), advice) {
			t.Errorf("the time at %q: got %v, want the advice %q", field, err, advice)
		}
	}
}

func TestMissingMetadataPointsToASimilarField(t *testing.T) {
	t.Parallel()
	msg := withPayload("")
	msg.Metadata.Set("Event-Id", "secret")
	_, err := deduplicator.FromMetadata("event_id")(msg)
	wantError(t, err, deduplicator.ErrNoKey, `"Event-Id"`)
}

func TestNormalize(t *testing.T) {
	t.Parallel()
	key := deduplicator.Normalize(headerValue)
	for spelling, want := range map[string]string{
		" a\r\n": "a", "\ufeffa": "a", `" a "`: "a", "7.0": "7", "-7.0": "-7", "1e+06": "1000000", "1.0E7": "10000000",
		"1.000001e+06": "1000001", "9.007199254740991e+15": "9007199254740991",
		"": "", " ": "", `""`: "", "9.007199254740992e+15": "",
	} {
		checkKey(t, key, withHeader(spelling), want)
	}
	for _, id := range []string{
		"Order-7", "007", "12e3", "1.000", "1.10", "1.25e+01", "1e+999999999", "9007199254740993", `"`, `"a","b"`, "{a}",
		"\x00\x00\x00\x09", "\x00\x00\x00\x0a", "\xff ", "'a'",
	} {
		checkKey(t, key, withHeader(id), id)
	}
}

func TestTimeSpellingsWithAnOffsetAreRead(t *testing.T) {
	t.Parallel()
	want := time.Date(2026, time.March, 1, 10, 0, 0, 0, time.UTC)
	for _, spelling := range []string{
		"2026-03-01T10:00:00.0000000Z", "2026-03-01t10:00:00z", "2026-03-01T11:00:00+0100", "2026-03-01 11:00:00+01",
		"2026-03-01T10:00Z", "20260301T100000Z", "2026-03-01 10:00:00 UTC", "2026-03-01 05:00:00 -05:00",
		"2026-03-01T11:00+01:00[Europe/Paris]", "2026-03-01 11:00:00 +0100 CET m=+0.001", `"2026-03-01T10:00:00Z"`,
		"Sun, 01 Mar 2026 10:00:00 GMT", "Sun, 1 Mar 2026 02:00:00 -0800", " 2026-03-01T10:00:00,0Z\n",
	} {
		got, err := deduplicator.TimeFromMetadata("value")(withHeader(spelling))
		if err != nil || !got.Equal(want) {
			t.Errorf("%q: got %v, %v", spelling, got, err)
		}
	}
}

// An AMQP timestamp is in seconds, but many producers fill it with their platform's milliseconds.
func TestTimestampInASmallerUnitThanSecondsIsRead(t *testing.T) {
	t.Parallel()
	read := deduplicator.TimeFromMetadata("value")
	asSeconds := func(count int64) *message.Message { return withHeader(time.Unix(count, 0).UTC().Format(time.RFC3339)) }
	forSeeds(t, func(random *rand.Rand) {
		at := time.Unix(4e8+random.Int64N(6e9), random.Int64N(1e9))
		for _, unit := range []time.Duration{time.Millisecond, time.Microsecond, time.Nanosecond} {
			got, err := read(asSeconds(at.UnixNano() / int64(unit)))
			if err != nil || !got.Equal(at.Truncate(unit)) {
				t.Errorf("%v in units of %v: got %v, %v", at, unit, got, err)
			}
		}
	})
	for _, msg := range []*message.Message{
		asSeconds(3e13), withHeader("58134-02-30T10:00:00Z"), withHeader("999999999999-01-01T00:00:00Z"),
	} {
		_, err := read(msg)
		wantError(t, err, deduplicator.ErrTooOld, "year")
	}
}

func TestAmbiguousTimesAreRefused(t *testing.T) {
	t.Parallel()
	value := deduplicator.FromJSON("at")
	date, seconds := deduplicator.TimeFromJSON("at"), deduplicator.TimeFromUnix(value, time.Second)
	for _, tt := range []struct {
		read         deduplicator.TimeFunc
		json, phrase string
	}{
		{date, `1772359200`, "TimeFromUnix"},
		{date, `"2026-03-01T10:00:00"`, "no UTC offset"},
		{date, `"2026-03-01"`, "no UTC offset"},
		{date, `"01/03/2026 10:00"`, "TimeFromLayout"},
		{date, `"Sun, 01 Mar 2026 10:00:00 CST"`, "TimeFromLayout"},
		{date, `null`, "null"},
		{seconds, `1772359200000`, "in milliseconds, not seconds"},
		{seconds, `0`, "1980 to 2200"},
		{seconds, `1e999999999`, "not a decimal number"},
		{seconds, `"secret"`, "TimeFromJSON"},
		{deduplicator.TimeFromUnix(value, 0), `1772359200`, "the unit is 0s"},
		{deduplicator.TimeFromLayout(value, time.DateOnly, time.UTC), `"secret"`, "2006-01-02"},
		{deduplicator.TimeFromLayout(value, time.DateOnly, nil), `"2026-03-01"`, "nil"},
	} {
		_, err := tt.read(withPayload(`{"at":` + tt.json + `}`))
		wantError(t, err, deduplicator.ErrTooOld, tt.phrase)
		if errors.Is(err, deduplicator.ErrNoKey) {
			t.Errorf("%s: a bad time is reported as a missing key", tt.json)
		}
	}
}
