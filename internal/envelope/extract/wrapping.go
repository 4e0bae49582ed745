package extract

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	byteOrderMark = "\ufeff"
	jsonSpace     = " \t\r\n"

	// A Confluent Schema Registry frame is a zero byte and a four-byte schema id.
	registryFrameSize = 5
)

// wrapping names what surrounds a JSON document, worded to follow "it is" in an error.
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
	if err != nil {
		// The string is plain text. Neither { nor [ is in the base64 alphabet, so the two forms cannot be confused.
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
	if format := formatBySignature(document); format != "" {
		return "it is " + format + decodeFirst
	}
	if IsBinary(string(document)) {
		return "it is binary, such as Protobuf or Avro" + decodeFirst
	}
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return fmt.Sprintf("syntax error at byte %d (JSON has no comments, single quotes, trailing commas, NaN or Infinity)",
			syntax.Offset)
	}
	return "it is blank"
}

func isControl(r rune) bool { return r < ' ' && !strings.ContainsRune(jsonSpace, r) }

func hasPrefix(data []byte, prefixes ...string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return bytes.HasPrefix(data, []byte(prefix)) })
}

const (
	// An AWS Glue frame is the version 3, a byte for the compression, and a schema id of 16 bytes.
	glueFrameSize = 18

	// Apicurio's long frame is a zero byte and a schema id of eight bytes.
	apicurioFrameSize = 9
)

// withTrueCause replaces err by an error that names the payload's format, if that is recognizably not JSON. The first
// bytes of Avro and Protobuf can be valid JSON, so err may be about a number or a string that the producer never sent.
func withTrueCause(payload []byte, err error) error {
	if format := foreignFormat(payload); format != "" {
		return fmt.Errorf("the payload is not JSON: it %s%s", format, decodeFirst)
	}
	return err
}

// foreignFormat describes a payload that is certainly not JSON, worded to follow "it" in an error, or returns "".
func foreignFormat(payload []byte) string {
	document, form := unwrapPayload(payload)
	switch {
	case len(payload) >= glueFrameSize && hasPrefix(payload, "\x03\x00", "\x03\x05"):
		return fmt.Sprintf("is in an AWS Glue Schema Registry frame of %d bytes", glueFrameSize)
	case hasPrefix(payload, "\xc3\x01"):
		return "is in Avro's single-object encoding"
	case hasPrefix(bytes.TrimLeft(document, jsonSpace), "{", "[") && json.Valid(document):
		return ""
	case form == registryFrame && len(payload) > apicurioFrameSize && isObject(payload[apicurioFrameSize:]):
		return fmt.Sprintf("is in an Apicurio Registry frame of %d bytes", apicurioFrameSize)
	case form == registryFrame && !(hasPrefix(document, `"{`) && json.Valid(document)):
		return "looks like Avro or Protobuf " + string(form)
	case form != notWrapped || hasPrefix(bytes.TrimLeft(payload, jsonSpace), `{"`, "[{", "{\n", "{\r", "{ "):
		return ""
	case hasPrefix(payload, "<") && !bytes.ContainsFunc(payload, isControl):
		return "" // XML can be in any encoding, so do not call it binary.
	case formatBySignature(payload) != "" && !hasPrefix(payload, "<"):
		return ""
	case IsBinary(string(payload)) || isProtobufText(payload):
		return "is binary, such as Protobuf or Avro"
	}
	return ""
}

func isObject(data []byte) bool { return hasPrefix(data, "{") && json.Valid(data) }

// formatBySignature names the format that a payload's first bytes announce, or returns "".
func formatBySignature(payload []byte) string {
	for _, signature := range signatures {
		if hasPrefix(payload, signature.prefix) {
			return signature.format
		}
	}
	return ""
}

// isProtobufText recognizes a Protobuf message whose only field is a string. That field's tag byte is a line feed, so
// the whole message can look like text.
func isProtobufText(payload []byte) bool {
	rest, isFirstField := bytes.CutPrefix(payload, []byte("\n"))
	length, size := binary.Uvarint(rest)
	return isFirstField && size > 0 && length == uint64(len(rest[size:]))
}

// IsBinary reports whether a value is not text.
func IsBinary(value string) bool {
	return !utf8.ValidString(value) || bytes.ContainsFunc([]byte(value), isControl)
}
