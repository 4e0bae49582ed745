package extract

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf16"
)

const (
	byteOrderMark = "\ufeff"
	jsonSpace     = " \t\r\n"

	// A Confluent Schema Registry frame is a zero byte and a four-byte schema id.
	registryFrameSize = 5
)

// wrapping names what surrounds a JSON document, in words that follow "it is".
type wrapping string

const (
	notWrapped    wrapping = ""
	markedUTF8    wrapping = "prefixed with a byte order mark"
	encodedUTF16  wrapping = "encoded in UTF-16"
	registryFrame wrapping = "in a Schema Registry frame"
)

// unwrapPayload returns payload in UTF-8, without a byte order mark or frame.
func unwrapPayload(payload []byte) ([]byte, wrapping) {
	switch {
	case hasPrefix(payload, byteOrderMark):
		return payload[len(byteOrderMark):], markedUTF8
	case hasPrefix(payload, "\xff\xfe", "{\x00", "[\x00"):
		return decodeUTF16(payload, binary.LittleEndian), encodedUTF16
	case hasPrefix(payload, "\xfe\xff", "\x00{\x00", "\x00[\x00"):
		return decodeUTF16(payload, binary.BigEndian), encodedUTF16
	case len(payload) > registryFrameSize && payload[0] == 0:
		return payload[registryFrameSize:], registryFrame
	}
	return payload, notWrapped
}

func decodeUTF16(data []byte, order binary.ByteOrder) []byte {
	units := make([]uint16, len(data)/2)
	for i := range units {
		units[i] = order.Uint16(data[2*i:])
	}
	return bytes.TrimPrefix([]byte(string(utf16.Decode(units))), []byte(byteOrderMark))
}

// embeddedJSON returns the object or array that a JSON string contains, as text or in base64.
func embeddedJSON(quoted json.RawMessage) (json.RawMessage, bool) {
	var text string
	if json.Unmarshal(quoted, &text) != nil {
		return nil, false
	}
	content, err := base64.StdEncoding.DecodeString(text)
	if err != nil { // Neither { nor [ is in the base64 alphabet, so the two forms cannot be confused.
		content = []byte(text)
	}
	content, _ = unwrapPayload(content)
	content = bytes.Trim(content, jsonSpace)
	return content, hasPrefix(content, "{", "[") && json.Valid(content)
}

// signatures are the first bytes of formats that need a decoder of their own.
var signatures = []struct{ prefix, format string }{
	{"\x1f\x8b", "compressed with gzip"},
	{"\x78\x9c", "compressed with zlib"},
	{"\x28\xb5\x2f\xfd", "compressed with zstd"},
	{"\x04\x22\x4d\x18", "compressed with LZ4"},
	{"Obj\x01", "an Avro container"},
	{"\xac\xed", "a serialized Java object"},
	{"<", "XML"},
	{"eyJ", "encoded in base64"},
}

const decodeFirst = ": decode it in a middleware, or in a function of your own"

// describePayload says why decoding failed with err. Document and form are the results of unwrapPayload.
func describePayload(document []byte, form wrapping, err error) string {
	switch {
	case len(document) == 0:
		return "it is empty, like a Kafka tombstone: filter it out in a middleware, or read the metadata instead"
	case form != notWrapped && json.Valid(document):
		return fmt.Sprintf("it is %s: %s", form, useWrapped)
	case errors.Is(err, io.ErrUnexpectedEOF):
		return "it is truncated"
	}
	for _, signature := range signatures {
		if hasPrefix(document, signature.prefix) {
			return "it is " + signature.format + decodeFirst
		}
	}
	if IsBinary(string(document)) {
		return "it is binary, such as Protobuf or Avro" + decodeFirst
	}
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Sprintf("syntax error at byte %d (JSON has no comments, single quotes or trailing commas)", syntax.Offset)
	}
	return "it is blank"
}

func isControl(r rune) bool { return r < ' ' && !strings.ContainsRune(jsonSpace, r) }

func hasPrefix(data []byte, prefixes ...string) bool {
	for _, prefix := range prefixes {
		if bytes.HasPrefix(data, []byte(prefix)) {
			return true
		}
	}
	return false
}
