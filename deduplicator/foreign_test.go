package deduplicator_test

import (
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestErrorOfFirstOfNamesEveryAlternative(t *testing.T) {
	first := deduplicator.FirstOf(deduplicator.FromJSON("/payload/id"), deduplicator.FromMetadata("event_id"))
	msg := withPayload(`{"payload":{"id":null}}`)
	_, err := first(msg)
	require.ErrorIs(t, err, deduplicator.ErrNoKey)
	assert.Regexp(t, `/payload/id.*null.*event_id`, err.Error())

	_, err = ordering.VersionFrom(first)(msg)
	require.ErrorIs(t, err, ordering.ErrInvalidVersion)
	assert.NotContains(t, err.Error(), deduplicator.ErrNoKey.Error())
}

func TestFirstOfKeepsAnOptionalLastPart(t *testing.T) {
	empty := func(*message.Message) (string, error) { return "", nil }
	optional := deduplicator.FirstOf(deduplicator.FromMetadata("tenant"), empty)
	checkKey(t, deduplicator.FromParts(optional, deduplicator.FromUUID()), withPayload(""), "0:4:uuid")
}

func TestTimesOfOtherFrameworksAreRead(t *testing.T) {
	whole := time.Date(2026, 3, 1, 10, 0, 0, 0, time.UTC)
	for value, fraction := range map[string]time.Duration{
		`"\/Date(1772359200250)\/"`:             250 * time.Millisecond,
		`"/Date(1772359200000+0100)/"`:          0,
		`"2026-03-01 10:00:00:000250 Z"`:        250 * time.Microsecond,
		`"Sun Mar 01 10:00:00 UTC 2026"`:        0,
		`"Sun Mar 01 11:00:00 +0100 2026"`:      0,
		`{"seconds":1772359200,"nanos":250}`:    250,
		`{"seconds":"1772359200"}`:              0,
		`{"epochSecond":1772359200,"nano":250}`: 250,

		`{"seconds":1772359200,"nanoseconds":250}`:   250,
		`{"_seconds":1772359200,"_nanoseconds":250}`: 250,
		`{"epochSecond":1772359200,"nanos":250}`:     250,

		`"Sun Mar 01 2026 11:00:00 GMT+0100 (Central European Standard Time)"`: 0,
	} {
		got, err := deduplicator.TimeFromJSON("at")(withPayload(`{"at":` + value + `}`))
		if assert.NoError(t, err, value) {
			assert.Equal(t, whole.Add(fraction), got.UTC(), value)
		}
	}
}

func TestUnreadableTimesGetTheirTrueCause(t *testing.T) {
	for value, cause := range map[string]string{
		`639079560000000000`:                  ".NET ticks",
		`134168328000000000`:                  "FILETIME",
		`20260301100000`:                      "TimeFromLayout",
		`1772359200000`:                       "milliseconds",
		`[2026,3,1,10,0]`:                     "WRITE_DATES_AS_TIMESTAMPS",
		`"\u0000\u0000\u0001\u001c\u0010abc"`: "binary",
		`{"seconds":1772359200,"nanos":-1}`:   "nanos",
	} {
		_, err := deduplicator.TimeFromJSON("at")(withPayload(`{"at":` + value + `}`))
		assert.ErrorContains(t, err, cause, value)
	}
	_, err := deduplicator.TimeFromUnix(deduplicator.FromJSON("at"), time.Second)(withPayload(`{"at":639079560000000000}`))
	assert.ErrorContains(t, err, ".NET ticks")
}

func TestUnreadableSequenceNumbersGetARemedy(t *testing.T) {
	for value, remedy := range map[string]string{
		"18849496460467696128":             "KeepOrder", // SQS FIFO
		strings.Repeat("49", 28):           "KeepOrder", // Kinesis
		"1772359200000-3":                  "KeepOrder", // Redis Streams
		"0/16B3748":                        "KeepOrder", // PostgreSQL
		"0055AED6DCD90281E5":               "KeepOrder", // S3
		"\x00\x00\x00\x00\x00\x00\x00\x07": "encoding/binary",
	} {
		_, err := ordering.ParseVersion(value)
		assert.ErrorContains(t, err, remedy, "%q", value)
	}
}

func TestFramesAndBinaryPayloadsGetTheirTrueCause(t *testing.T) {
	const document, schemaID = `{"id":7}`, "0123456789abcdef"
	for payload, cause := range map[string]string{
		"\x03\x00" + schemaID + document:                  "AWS Glue",
		"\x03\x05" + schemaID + "\x78\x9c":                "AWS Glue",
		"\x00\x00\x00\x00\x00\x00\x00\x00\x2a" + document: "Apicurio",
		"\xc3\x0112345678\x02":                            "Avro",
		"\x00\x00\x00\x00\x2a2":                           "Avro", // The number 25 is the digit 2.
		"2\x0eorder-7":                                    "Avro",
		"<" + strings.Repeat("a", 30) + "\x02":            "Avro",
		"\n\"" + strings.Repeat("a", '"'):                 "Protobuf",
		"\n$" + strings.Repeat("a", '$'):                  "Protobuf",
	} {
		for _, key := range []deduplicator.KeyFunc{deduplicator.FromJSON("id"), deduplicator.FromWrappedJSON("id")} {
			_, err := key(withPayload(payload))
			assert.ErrorContains(t, err, cause, "%q", payload)
		}
	}
}
