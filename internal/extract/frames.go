package extract

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"unicode/utf8"
)

const (
	// An AWS Glue frame is the version 3, a byte for the compression, and a schema id of 16 bytes.
	glueFrameSize = 18

	// Apicurio's long frame is a zero byte and a schema id of eight bytes.
	apicurioFrameSize = 9
)

// withTrueCause replaces the error of reading a payload that is in another format. The first bytes of Avro and Protobuf
// can be valid JSON, so err may be about a number or a string that the producer never sent.
func withTrueCause(payload []byte, err error) error {
	if format := foreignFormat(payload); format != "" {
		return fmt.Errorf("the payload is not JSON: it %s%s", format, decodeFirst)
	}
	return err
}

// foreignFormat describes a payload that is certainly not JSON, in words that follow "it", or returns "".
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
		return "" // XML can be in any encoding.
	case hasSignature(payload) && !hasPrefix(payload, "<"):
		return ""
	case IsBinary(string(payload)) || isProtobufText(payload):
		return "is binary, such as Protobuf or Avro"
	}
	return ""
}

func isObject(data []byte) bool { return hasPrefix(data, "{") && json.Valid(data) }

func hasSignature(payload []byte) bool {
	for _, signature := range signatures {
		if hasPrefix(payload, signature.prefix) {
			return true
		}
	}
	return false
}

// isProtobufText recognizes a message whose only field is a string. Its tag is a line feed, so all of it can be text.
func isProtobufText(payload []byte) bool {
	rest, isFirstField := bytes.CutPrefix(payload, []byte("\n"))
	length, size := binary.Uvarint(rest)
	return isFirstField && size > 0 && length == uint64(len(rest[size:]))
}

// IsBinary reports whether a value is not text.
func IsBinary(value string) bool {
	return !utf8.ValidString(value) || bytes.ContainsFunc([]byte(value), isControl)
}
