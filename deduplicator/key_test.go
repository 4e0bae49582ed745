package deduplicator_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/textproto"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// checkKey compares with want; an empty want is ErrNoKey, which shows no payload.
func checkKey(t *testing.T, key deduplicator.KeyFunc, msg *message.Message, want string) {
	t.Helper()
	got, err := key(msg)
	if got != want || (err == nil) != (want != "") {
		t.Errorf("key %q, error %v; want %q", got, err, want)
	}
	if err != nil && (!errors.Is(err, deduplicator.ErrNoKey) || strings.Contains(err.Error(), "secret")) {
		t.Errorf("error %v", err)
	}
}

func TestFromJSON(t *testing.T) {
	t.Parallel()
	const order = `{"id":"o-1","n":42,"big":12345678901234567890,"f":1.50,"e":"","null":null,"yes":true,
		"order":{"id":7,"lines":[{"sku":"a"},{"sku":"b"}]},"a/b":"slash","c~d":"tilde","":"empty name","obj":{"secret":1},
		"01":"digits","neg":-0,"exp":1e3,"ü":"ünï","ctl":"a\u0000b"}`
	for _, tt := range []struct{ field, payload, want string }{
		{"id", order, "o-1"},
		{"n", order, "42"},
		{"big", order, "12345678901234567890"}, // no float64 on the way
		{"f", order, "1.50"},
		{"neg", order, "-0"},
		{"exp", order, "1e3"},
		{"ü", order, "ünï"},
		{"ctl", order, "a\x00b"},
		{"a/b", order, "slash"},
		{"/a~1b", order, "slash"},
		{"c~d", order, "tilde"},
		{"/c~0d", order, "tilde"},
		{"/", order, "empty name"},
		{"", order, "empty name"},
		{"01", order, "digits"},
		{"/order/id", order, "7"},
		{"/order/lines/1/sku", order, "b"},

		{"id", "{\"id\":\"\xff\"}", ""}, // each of these is U+FFFD to encoding/json
		{"id", "{\"id\":\"\xfe\"}", ""},
		{"id", `{"id":"\ud800"}`, ""},

		{"e", order, ""},
		{"null", order, ""},
		{"yes", order, ""},
		{"order", order, ""},
		{"obj", order, ""},
		{"ID", order, ""}, // names are exact
		{"missing", order, ""},
		{"order/id", order, ""}, // a name, not a pointer
		{"/order/lines", order, ""},
		{"/order/lines/2/sku", order, ""},
		{"/order/lines/-1/sku", order, ""},
		{"/order/lines/x", order, ""},
		{"/order/lines/99999999999999999999", order, ""},
		{"/id/deeper", order, ""},
		{"id", ``, ""},
		{"id", `secret`, ""},
		{"id", `{"id":"secret`, ""},
		{"id", `null`, ""},
		{"id", `"secret"`, ""},
		{"id", `[{"id":1}]`, ""},
		{"/0/id", `[{"id":1}]`, "1"},
	} {
		t.Run(tt.field, func(t *testing.T) {
			t.Parallel()
			checkKey(t, deduplicator.FromJSON(tt.field), message.NewMessage("u", []byte(tt.payload)), tt.want)
		})
	}
}

func TestFromMetadata(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("u", nil)
	msg.Metadata.Set("event_id", "E-1 ")
	msg.Metadata.Set("empty", "")
	checkKey(t, deduplicator.FromMetadata("event_id"), msg, "E-1 ")
	checkKey(t, deduplicator.FromMetadata("Event_id"), msg, "")
	checkKey(t, deduplicator.FromMetadata("empty"), msg, "")
	msg.Metadata = nil
	checkKey(t, deduplicator.FromMetadata("event_id"), msg, "")
}

// B36: foreign messages come without a UUID; they have no key rather than one
// that they share.
func TestFromUUIDB36(t *testing.T) {
	t.Parallel()
	checkKey(t, deduplicator.FromUUID(), message.NewMessage("u-1", nil), "u-1")
	checkKey(t, deduplicator.FromUUID(), message.NewMessage("", nil), "")
}

func TestFromParts(t *testing.T) {
	t.Parallel()
	message := func(a, b string) *message.Message {
		msg := message.NewMessage("u", nil)
		msg.Metadata.Set("a", a)
		msg.Metadata.Set("b", b)
		return msg
	}
	key := deduplicator.FromParts(deduplicator.FromMetadata("a"), deduplicator.FromMetadata("b"))
	one, err1 := key(message("a", "bc"))
	two, err2 := key(message("ab", "c"))
	if err1 != nil || err2 != nil || one != "1:a2:bc" || one == two {
		t.Errorf("%q %v, %q %v", one, err1, two, err2)
	}
	if _, err := key(message("a", "")); !errors.Is(err, deduplicator.ErrNoKey) {
		t.Errorf("a missing part: %v", err)
	}
}

func TestFirstOf(t *testing.T) {
	t.Parallel()
	key := deduplicator.FirstOf(deduplicator.FromMetadata("id"), deduplicator.FromUUID())
	msg := message.NewMessage("uuid", nil)
	if got, err := key(msg); got != "uuid" || err != nil {
		t.Errorf("%q, %v", got, err)
	}
	msg.Metadata.Set("id", "id")
	if got, err := key(msg); got != "id" || err != nil {
		t.Errorf("%q, %v", got, err)
	}
	msg = message.NewMessage("", nil)
	if _, err := key(msg); !errors.Is(err, deduplicator.ErrNoKey) {
		t.Errorf("neither: %v", err)
	}
	if _, err := deduplicator.FirstOf()(msg); !errors.Is(err, deduplicator.ErrNoKey) {
		t.Errorf("of nothing: %v", err)
	}
}

// Both modes give an event the same key, but their payloads differ. If both can arrive, give middleware.Fingerprint a
// function that returns the event's data, or the second copy is poisoned as a conflict.
func ExampleFromCloudEvent() {
	binary := message.NewMessage("", []byte(`{"id":"order-7"}`))
	binary.Metadata = message.Metadata{"Ce-Specversion": "1.0", "Ce-Source": "/shop", "Ce-Id": "e1"}
	structured := message.NewMessage("", []byte(`{"specversion":"1.0","source":"/shop","id":"e1","data":{}}`))

	fmt.Println(deduplicator.FromCloudEvent()(binary))
	fmt.Println(deduplicator.FromCloudEvent()(structured))
	// Output:
	// 5:/shop2:e1 <nil>
	// 5:/shop2:e1 <nil>
}

func ExampleFromCloudEventAttribute() {
	msg := message.NewMessage("", nil)
	msg.Metadata = message.Metadata{"ce_specversion": "1.0", "ce_subject": "order-7"}
	fmt.Println(deduplicator.FromCloudEventAttribute("subject")(msg))
	// Output: order-7 <nil>
}

const dataLikeAttributes = `{"id":"secret","source":"secret"}`

var cloudEventPrefixes = []string{"ce_", "ce-", "cloudEvents_", "cloudEvents:", ""}

func TestCloudEventHasOneKeyInEveryBinding(t *testing.T) {
	spellings := []func(string) string{strings.Clone, strings.ToLower, strings.ToUpper, textproto.CanonicalMIMEHeaderKey}
	forSeeds(t, func(random *rand.Rand) {
		source, id := randomText(random), randomText(random)
		want := fmt.Sprintf("%d:%s%d:%s", len(source), source, len(id), id)

		prefix, spell := cloudEventPrefixes[random.IntN(len(cloudEventPrefixes))], spellings[random.IntN(len(spellings))]
		binary := withPayload(dataLikeAttributes)
		binary.Metadata = message.Metadata{
			spell(prefix + "specversion"): "1.0", spell(prefix + "source"): source, spell(prefix + "id"): id,
		}
		checkKey(t, deduplicator.FromCloudEvent(), binary, want)

		structured := fmt.Sprintf(`{"data":%s,"specversion":"1.0","source":%s,"id":%s}`,
			dataLikeAttributes, jsonString(t, source), jsonString(t, id))
		checkKey(t, deduplicator.FromCloudEvent(), withPayload(structured), want)

		delete(binary.Metadata, spell(prefix+[]string{"specversion", "source", "id"}[random.IntN(3)]))
		checkKey(t, deduplicator.FromCloudEvent(), binary, "")
	})
}

func TestCloudEventModeIsNeverGuessed(t *testing.T) {
	const structured = `{"specversion":"1.0","id":"inner"}`
	for name, tt := range map[string]struct {
		headers              message.Metadata
		payload, want, cause string
	}{
		"an event as data": {message.Metadata{"ce_specversion": "1.0", "ce_id": "outer"}, structured, "outer", ""},
		"copied headers": {message.Metadata{
			"ce_specversion": "1.0", "ce_id": "outer", "Content-Type": "Application/CloudEvents+JSON; charset=utf-8",
		}, structured, "inner", ""},
		"copied headers, and the content type as an AMQP property": {message.Metadata{
			"cloudEvents_specversion": "1.0", "cloudEvents_id": "outer", "amqpshard_content_type": "application/cloudevents+json",
		}, structured, "inner", ""},
		"a binary event with the AMQP property of the message that caused it": {message.Metadata{
			"ce_specversion": "1.0", "ce_id": "outer", "amqpshard_content_type": "application/cloudevents+json",
		}, dataLikeAttributes, "outer", ""},
		"copied headers, and a batch on AMQP": {message.Metadata{
			"ce_specversion": "1.0", "ce_id": "outer", "amqpshard_content_type": "application/cloudevents-batch+json",
		}, "[" + structured + "]", "", "batch"},
		"the application's own id": {
			message.Metadata{"ce_specversion": "1.0", "ce_id": "a", "specversion": "1.0", "id": "b"}, "", "a", "",
		},
		"two bindings": {
			message.Metadata{"ce_specversion": "1.0", "ce_id": "a", "Ce-Specversion": "1.0", "Ce-Id": "b"}, "", "", "different",
		},
		"lost headers": {nil, dataLikeAttributes, "", "not a CloudEvent"},
		"batch":        {message.Metadata{"content_type": "application/cloudevents-batch+json"}, "[]", "", "batch"},
	} {
		t.Run(name, func(t *testing.T) {
			msg := withPayload(tt.payload)
			msg.Metadata = tt.headers
			id, err := deduplicator.FromCloudEventAttribute("id")(msg)
			assert.Equal(t, tt.want, id)
			if tt.cause != "" {
				wantError(t, err, deduplicator.ErrNoKey, tt.cause)
			}
		})
	}
}

func FuzzCloudEvent(f *testing.F) {
	f.Add("Ce-", "e1", dataLikeAttributes)
	f.Add("x-", "e1", dataLikeAttributes)
	f.Add("", "", `{"specversion":"1.0","id":7}`)
	f.Fuzz(func(t *testing.T, prefix, id, payload string) {
		msg := withPayload(payload)
		msg.Metadata = message.Metadata{prefix + "specversion": "1.0", prefix + "id": id}
		got, err := deduplicator.FromCloudEventAttribute("id")(msg)
		if err != nil {
			require.ErrorIs(t, err, deduplicator.ErrNoKey)
			return
		}
		require.NotEmpty(t, got)
		if got != id { // Only a structured event may supply it.
			for _, known := range cloudEventPrefixes {
				require.False(t, strings.EqualFold(prefix, known))
			}
			_, err := deduplicator.FromWrappedJSON("specversion")(msg)
			require.NoError(t, err)
		}
	})
}

func ExampleFromDebezium() {
	const change = `{"op":"c","after":{"tenant":"a","id":1},"source":{"table":"orders","lsn":5000},"ts_ms":%d}`
	key := deduplicator.FromDebezium("tenant", "id")

	first, err := key(message.NewMessage("", fmt.Appendf(nil, change, 1772359200000)))
	resent, _ := key(message.NewMessage("", fmt.Appendf(nil, change, 1772359260000)))
	fmt.Println(first == resent, err)
	// Output: true <nil>
}

func ExampleFromDebeziumRow() {
	deleted := message.NewMessage("", []byte(`{"op":"d","before":{"id":7},"after":null,"source":{"lsn":5000}}`))
	fmt.Println(deduplicator.FromDebeziumRow("id")(deleted))
	// Output: 7 <nil>
}

// change has what distinguishes a change event. Its values are drawn from few, so that two often differ in only one.
type change struct {
	mysql                           bool
	op                              string
	table, tenant, position, amount int
}

func randomChange(random *rand.Rand) change {
	op := string("crud"[random.IntN(4)])
	return change{random.IntN(2) == 0, op, random.IntN(2), random.IntN(2), random.IntN(4), random.IntN(2)}
}

// send encodes the change with everything random that can differ between two deliveries.
func (c change) send(random *rand.Rand) *message.Message {
	position := fmt.Sprintf(`"connector":"postgresql","lsn":%d,"sequence":"[\"%d\"]"`, 1<<60+c.position, random.Int())
	if c.mysql {
		position = fmt.Sprintf(`"connector":"mysql","file":"bin.%d","pos":154,"row":%d`, c.position/2, c.position%2)
	}
	row := []string{`{"tenant":%[1]d,"id":1,"amount":%[2]d}`, `{ "amount": %[2]d, "id": 1, "tenant": %[1]d }`}[random.IntN(2)]
	images := `"before":null,"after":` + row
	if c.op == "d" {
		images = `"after":null,"before":` + row
	}
	event := fmt.Sprintf(`{%s,"op":%q,"ts_ms":%d,"source":{%s,"table":"t%d","version":"3.%d"}}`,
		fmt.Sprintf(images, c.tenant, c.amount), c.op, random.Int(), position, c.table, random.IntN(9))
	wrappings := []string{"%s", `{"schema":{},"payload":%s}`, "\x00\x00\x00\x00\x2a%s"}
	return withPayload(fmt.Sprintf(wrappings[random.IntN(len(wrappings))], event))
}

func TestDebeziumKeysAreEqualExactlyForTheSameChange(t *testing.T) {
	for _, primaryKey := range [][]string{{"tenant", "id"}, {"id"}} { // The second one lacks a column.
		keys, changes := map[change]string{}, map[string]change{}
		forSeeds(t, func(random *rand.Rand) {
			c := randomChange(random)
			key, err := deduplicator.FromDebezium(primaryKey...)(c.send(random))
			require.NoError(t, err)
			if _, seen := keys[c]; !seen {
				assert.NotContains(t, changes, key)
				keys[c], changes[key] = key, c
			}
			assert.Equal(t, keys[c], key)
			checkKey(t, deduplicator.FromDebeziumRow("tenant", "id"), c.send(random), fmt.Sprintf("1:%d1:1", c.tenant))
		})
	}
}

func TestDebeziumKeyKeepsItsStoredForm(t *testing.T) {
	msg := withPayload(`{"op":"c","after":{"n":"x","id":1},"source":{"table":"t","lsn":5,"ts_ms":9,"txId":3}}`)
	digest := sha256.Sum256([]byte(`[{"lsn":5,"op":"c","table":"t","ts_ms":9},null,{"id":1,"n":"x"}]`))
	checkKey(t, deduplicator.FromDebezium("id"), msg, fmt.Sprintf("debezium:%x", digest))
}

func TestEachIncrementalSnapshotHasItsOwnKeys(t *testing.T) {
	for _, position := range []string{`"lsn":null`, `"file":"","pos":0,"row":0`, `"file":"bin.1","pos":4,"row":0`} {
		read := func(at int) string {
			const event = `{"op":"r","after":{"id":1},"source":{"snapshot":"incremental",%s},"ts_ms":%d}`
			key, err := deduplicator.FromDebezium("id")(withPayload(fmt.Sprintf(event, position, at)))
			require.NoError(t, err)
			return key
		}
		first, redelivered, second := read(1), read(1), read(2)
		assert.Equal(t, first, redelivered, position)
		assert.NotEqual(t, first, second, position)
	}
}

func TestSnapshotReadWithOnlyTheSourcesTimeKeepsItsStoredKey(t *testing.T) {
	msg := withPayload(`{"op":"r","after":{"id":1},"source":{"table":"t","ts_ms":9}}`)
	digest := sha256.Sum256([]byte(`[{"op":"r","read_at":null,"table":"t","ts_ms":9},null,{"id":1}]`))
	checkKey(t, deduplicator.FromDebezium("id"), msg, fmt.Sprintf("debezium:%x", digest))
}

func TestDebeziumEventThatCannotBeIdentifiedHasNoKey(t *testing.T) {
	for payload, cause := range map[string]string{
		``:                               "tombstone",
		`{"schema":null,"payload":null}`: "tombstone",
		`null`:                           "tombstone",
		`default`:                        "tombstone",
		`{"id":1,"payload":"text"}`:      "ExtractNewRecordState",
		`{"id":1,"payload":null}`:        "ExtractNewRecordState",
		`{"id":1,"status":"paid"}`:       "ExtractNewRecordState",
		`{"id":1,"__op":"c"}`:            "ExtractNewRecordState",
		"\x00\x00\x00\x00\x2a\x00\x02":   "Avro",

		`{"op":"u","after":{"id":1},"source":{"lsn":null}}`:               "no log position",
		`{"op":"u","after":{"id":1},"source":{"file":"bin.1","pos":4}}`:   "no log position",
		`{"op":"r","after":{"id":1},"source":{"connector":"oracle"}}`:     "not supported",
		`{"op":"c","after":{"ID":1,"note":"secret"},"source":{"lsn":5}}`:  `there is a field "ID"`,
		`{"op":"d","before":{"id":null},"after":null,"source":{"lsn":5}}`: "no value",

		`{"ts_ms":9}`:                         "heartbeat",
		`{"schema":{},"payload":{"ts_ms":9}}`: "heartbeat",
		`{"status":"END","id":"571:53","event_count":2,"data_collections":[]}`:              "transaction's boundary",
		`{"source":{"connector":"mysql"},"ddl":"DROP TABLE t","tableChanges":[]}`:           "schema change",
		`{"specversion":"1.0","id":"name:shop;lsn:5","source":"/debezium/postgresql/shop"}`: "JsonConverter",
		`{"op":"c","after":"{\"_id\":1}","source":{"connector":"mongodb"}}`:                 `"mongodb" is not supported`,
		`{"op":"c","after":{"ID":1},"source":{"connector":"sqlserver"}}`:                    `"sqlserver" is not supported`,
		`{"op":"m","message":{"prefix":"p"},"source":{"lsn":5}}`:                            "logical decoding message",
		`{"op":"d","before":null,"after":null,"source":{"lsn":5}}`:                          "REPLICA IDENTITY",

		// A later snapshot could read the same content again, after the row has had another.
		`{"op":"r","after":{"id":1},"source":{"table":"t"}}`:                                "must keep",
		`{"op":"r","after":{"id":1},"source":{"ts_ms":0}}`:                                  "must keep",
		`{"op":"r","after":{"id":1},"source":{"snapshot":"incremental","lsn":5,"ts_ms":9}}`: "must keep",
	} {
		_, err := deduplicator.FromDebezium("id")(withPayload(payload))
		wantError(t, err, deduplicator.ErrNoKey, cause)
	}

	truncate := withPayload(`{"op":"t","source":{"lsn":5}}`)
	_, err := deduplicator.FromDebezium("id")(truncate)
	require.NoError(t, err)
	_, err = deduplicator.FromDebeziumRow("id")(truncate)
	wantError(t, err, deduplicator.ErrNoKey, "truncate")
	_, err = deduplicator.FromDebezium()(truncate)
	wantError(t, err, deduplicator.ErrNoKey, "no primary key")

	rowOf := deduplicator.FromDebeziumRow("id")
	checkKey(t, rowOf, withPayload(`{"op":"c","after":{"id":1},"source":{"connector":"oracle"}}`), "1")
	_, err = rowOf(withPayload(`{"op":"c","after":"{\"id\":1}","source":{"connector":"mongodb"}}`))
	wantError(t, err, deduplicator.ErrNoKey, `"mongodb" is not supported`)
}

func FuzzDebezium(f *testing.F) {
	f.Add(`{"op":"c","after":{"id":1},"source":{"lsn":5}}`, "a", "b")
	f.Add(`{"payload":{"op":"r","after":{"id":""},"source":{}}}`, "<", `\u003c`)
	f.Fuzz(func(t *testing.T, payload, note, otherNote string) {
		key := deduplicator.FromDebezium("id")
		for _, read := range []deduplicator.KeyFunc{key, deduplicator.FromDebeziumRow("id")} {
			if value, err := read(withPayload(payload)); value == "" {
				require.ErrorIs(t, err, deduplicator.ErrNoKey)
			}
		}

		keyOf := func(quoted string) string {
			value, err := key(withPayload(`{"op":"r","source":{"lsn":5},"after":{"id":1,"note":` + quoted + `}}`))
			require.NoError(t, err)
			return value
		}
		a, b := jsonString(t, note), jsonString(t, otherNote)
		require.Equal(t, a == b, keyOf(a) == keyOf(b))
	})
}
